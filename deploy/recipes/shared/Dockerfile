# The image of all nodes:  docker build --target offbeat-{{ plan.device }} --tag {{ image }} .
# If no package index has offbeat, put its wheel into wheels/ first:
#   pip wheel --no-deps --wheel-dir wheels PATH-OF-OFFBEAT

FROM {{ cpu_base }} AS cpu
# torch without CUDA: a tenth of the size
ENV PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu

FROM {{ cuda_base }} AS cuda
# torch includes the CUDA libraries; the base image has what the driver needs.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends python3 python3-venv \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /opt/venv
ENV PATH=/opt/venv/bin:$PATH
{% for base in ("cpu", "cuda") %}

FROM {{ base }} AS offbeat-{{ base }}
{% if ray %}
# KubeRay's probes use wget; jobs are submitted through the dashboard.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends wget \
    && rm -rf /var/lib/apt/lists/*
{% endif %}
COPY wheels/ /wheels/
RUN pip install --no-cache-dir --find-links /wheels 'offbeat[data]=={{ version }}'{{ " 'ray[default]==" ~ ray ~ "'" if ray }} \
    && rm -rf /wheels
{% if plan.files %}
COPY files/ /files/
{% endif %}
RUN useradd --create-home --user-group --uid {{ uid }} offbeat
# As a number, so that Kubernetes can see that it is not root.
USER {{ uid }}:{{ uid }}
WORKDIR /home/offbeat
ENV PYTHONUNBUFFERED=1
STOPSIGNAL SIGTERM
ENTRYPOINT ["offbeat"]
{% endfor %}
