# on Ray, {{ plan.participants | length }} pods for workers; kubectl apply -f rayjob.yaml
{% from "shared/objects.yaml" import claim, labels, metadata, user with context %}
{% macro pod(role) %}
{% set size = server_memory if role == "head" else memory %}
          metadata: {labels: {{ labels(role) }}}
          spec:
            automountServiceAccountToken: false
            terminationGracePeriodSeconds: {{ grace_s }}
            securityContext: {{ user() }}
            containers:
              - name: ray-{{ role }}
                image: "{{ image }}"
                env:
                  - {name: HOME, value: /tmp}
                  # After SIGTERM, Ray waits this long before it kills the pod's processes.
                  - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "{{ drain_s }}"}
                securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
                resources:
                  requests: {cpu: "{{ cpus }}", memory: {{ size }}}
                  limits: {cpu: "{{ cpus }}", memory: {{ size }}{{ ", nvidia.com/gpu: " ~ plan.processes if plan.cuda and role == "worker" }}}
                volumeMounts:
                  - {name: config, mountPath: /config, readOnly: true}
                  - {name: tmp, mountPath: /tmp}
{% if role == "head" %}
                  - {name: run, mountPath: /run-folder}
                ports:
                  - {name: gcs-server, containerPort: 6379}
                  - {name: dashboard, containerPort: 8265}
                  - {name: client, containerPort: 10001}
{% endif %}
            volumes:
              - {name: config, configMap: {name: "{{ plan.name }}"}}
              - {name: tmp, emptyDir: {}}
{% if role == "head" %}
              - {name: run, persistentVolumeClaim: {claimName: "{{ plan.name }}"}}
{% endif %}
{% endmacro %}
apiVersion: v1
kind: ConfigMap
metadata: {{ metadata() }}
data:
  experiment.toml: {{ plan.text | block }}
  entry.sh: {% filter block %}{% include "kuberay/entry.sh" %}{% endfilter %}

---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{ metadata() }}
spec: {{ claim() }}
---
# Whoever reaches Ray can run code on it, so its pods admit only each other and KubeRay's operator.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{ metadata() }}
spec:
  podSelector: {matchLabels: {{ labels() }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {matchLabels: {{ labels() }}}
    - from:  # it asks the dashboard for the job's status
        - namespaceSelector: {}
          podSelector: {matchLabels: {app.kubernetes.io/component: kuberay-operator}}
      ports: [{protocol: TCP, port: 8265}]
---
apiVersion: ray.io/v1
kind: RayJob
metadata: {{ metadata() }}
spec:
  entrypoint: sh /config/entry.sh
{% if plan.launch_options %}
  runtimeEnvYAML: |  # after ray job stop, the scripts' time to save and as much again to fetch that
    env_vars: {RAY_JOB_STOP_WAIT_TIME_S: "{{ 2 * grace_s }}"}
{% endif %}
  submissionMode: K8sJobMode
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  backoffLimit: 3
  submitterPodTemplate:  # KubeRay's default has no security context, which restricted namespaces require
    metadata: {labels: {{ labels("submitter") }}}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext: {{ user() }}
      containers:
        - name: ray-job-submitter  # KubeRay fills in the command
          image: "{{ image }}"
          env: [{name: HOME, value: /tmp}]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 500m, memory: 200Mi}
            limits: {cpu: "1", memory: 1Gi}
  rayClusterSpec:
    rayVersion: "{{ ray }}"
{% if token_auth %}
    authOptions: {mode: token}  # needs KubeRay 1.6, which keeps the token in a Secret of the cluster's name
{% endif %}
    headGroupSpec:
      rayStartParams: {dashboard-host: 0.0.0.0, num-cpus: "0"}  # the head only runs the server
      template:
{{ pod("head") }}
    workerGroupSpecs:
      - groupName: workers
        replicas: {{ plan.participants | length }}
        minReplicas: 1
        maxReplicas: {{ plan.participants | length }}
        rayStartParams: {}
        template:
{{ pod("worker") }}
