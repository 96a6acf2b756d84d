# {{ plan.about }}; ./apply.sh creates the key secrets and applies this file
{% from "shared/objects.yaml" import claim, labels, metadata, user with context %}
{% set locked = "{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}" %}
{% macro nodes(role, replicas, command, ready, moved) %}
{% set keeps = role != "worker" %}
{% set size = server_memory if role == "server" else memory %}
{% set shares_memory = plan.script and role != "server" %}
{% set node = "value: server" if role == "server" else "valueFrom: {fieldRef: {fieldPath: metadata.name}}" %}
{% set probe = "exec: {command: " ~ ["sh", "-c", "[ -e " ~ done ~ " ] || " ~ ready] | json ~ "}, periodSeconds: 10, timeoutSeconds: 5" %}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{ metadata(role) }}
spec:
  serviceName: "{{ plan.name }}"
  replicas: {{ replicas }}
  podManagementPolicy: Parallel
  selector: {matchLabels: {{ labels(role) }}}
{% if keeps %}
  volumeClaimTemplates:
    - {metadata: {name: run}, spec: {{ claim() }}}
{% endif %}
  template:
    metadata: {labels: {{ labels(role) }}}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ grace_s }}
      securityContext: {{ user() }}
      initContainers:
        # The pod's group can read mounted secrets, so the pod makes a private copy of its own keys.
        # After a restart, the copy replaces an existing read-only one.
        - name: keys
          image: "{{ image }}"
          command:
            - sh
            - -c
            - >-
              umask 077 && rm -rf /keys/own && mkdir -p /keys/own/authorized
              && cp /secret/$NODE.key_secret /keys/own/ && cp /secret/*.key /keys/own/authorized/
          env: [{name: NODE, {{ node }}}]
          securityContext: {{ locked }}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: keys, mountPath: /keys}
      containers:
        - name: offbeat
          image: "{{ image }}"
          command: [sh, /config/stay.sh, offbeat]
          args: {{ command | json }}
          env: [{name: NODE, {{ node }}}, {name: HOME, value: /tmp}]
          securityContext: {{ locked }}
          resources:
            requests: {cpu: "{{ cpus }}", memory: {{ size }}}
            limits: {memory: {{ size }}{{ ", nvidia.com/gpu: " ~ plan.processes if plan.cuda and role != "server" }}}
          readinessProbe: { {{ probe }} }
{% if keeps %}
{% if not plan.launch_options %}
          # A worker that has lost its server reconnects by itself, so it is not killed.
          startupProbe: { {{ probe }}, failureThreshold: 60}
          livenessProbe: { {{ probe }}, failureThreshold: 6}
{% endif %}
          ports: [{name: offbeat, containerPort: {{ plan.port }}}]
{% endif %}
          volumeMounts:
            - {name: config, mountPath: /config, readOnly: true}
            - {name: keys, mountPath: /keys, readOnly: true}
            - {name: tmp, mountPath: /tmp}
{% if shares_memory %}
            - {name: shm, mountPath: /dev/shm}  # for data loaders and NCCL; the default is 64 MB
{% endif %}
{% if keeps %}
            - {name: run, mountPath: /run-folder}
{% endif %}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {{ labels(role) }}}
      volumes:
        - {name: config, configMap: {name: "{{ plan.name }}"}}
        - {name: secret, secret: {secretName: {{ plan.name }}-{{ role }}-keys, defaultMode: 288}}  # 0440
        - {name: keys, emptyDir: {medium: Memory, sizeLimit: 16Mi}}
        - {name: tmp, emptyDir: {}}
{% if shares_memory %}
        - {name: shm, emptyDir: {medium: Memory}}
{% endif %}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{ metadata(role) }}
spec: { {{ moved }}, selector: {matchLabels: {{ labels(role) }}}}
{% endmacro %}
apiVersion: v1
kind: ConfigMap
metadata: {{ metadata() }}
data:
  experiment.toml: {{ plan.text | block }}
  stay.sh: {% filter block %}{% include "kubernetes/stay.sh" %}{% endfilter %}

{% if plan.peers %}
  hosts.toml: {{ hosts | block }}
{% endif %}
---
apiVersion: v1
kind: Service
metadata: {{ metadata() }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # nodes look each other up before they are ready
  selector: {{ labels() }}
  ports: [{name: offbeat, port: {{ plan.port }}}]
{% set n = plan.participants | length %}
{% if plan.peers %}
# One peer at a time may be evicted: its neighbours continue, or in an all-reduce wait for it.
{% set command = plan.peer("/config/hosts.toml", "$(NODE)", "/keys/own", "/run-folder/$(NODE)") %}
{{ nodes("peer", n, command, listening | join_words, "maxUnavailable: 1") }}
{%- else %}
# Evicting the server loses the work since its last checkpoint, so it must be done by hand.
{% set command = plan.serve(plan.port, "/keys/own", "/run-folder/server") %}
{{ nodes("server", 1, command, listening | join_words, "minAvailable: 1") }}
{%- set command = plan.join("tcp://%s-server-0.%s:%s" % (plan.name, plan.name, plan.port), "$(NODE)", "/keys/own") %}
{{ nodes("worker", n, command, connected | join_words, "maxUnavailable: 25%") }}
{%- endif %}
