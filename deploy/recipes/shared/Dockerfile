# The image of all nodes:  docker build --target offbeat-{{ plan.device }} --tag {{ image }} .
# offbeat is on no package index, so put its wheel into wheels/ first:
#   pip wheel --no-deps --wheel-dir wheels PATH-OF-OFFBEAT

FROM {{ cpu_base }} AS cpu
# torch without CUDA: a tenth of the size
ENV TORCH_INDEX=https://download.pytorch.org/whl/cpu

FROM {{ cuda_base }} AS cuda
# torch includes the CUDA libraries; the base image has what the driver needs. Keep the major CUDA
# versions of both equal: the image decides which drivers it starts on.
{% if cuda_build %}
ENV TORCH_INDEX=https://download.pytorch.org/whl/{{ cuda_build }}
{% else %}
# Without an index, pip installs the default CUDA build of this torch release.
ENV TORCH_INDEX=""
{% endif %}
# Triton and torch.compile build their kernels' launchers with a compiler and Python's headers.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends python3 python3-venv python3-dev g++ \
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
RUN pip install --no-cache-dir ${TORCH_INDEX:+--index-url "$TORCH_INDEX"} 'torch=={{ torch }}'
COPY wheels/ /wheels/
RUN ls /wheels/offbeat-{{ version }}-*.whl \
    || { echo "wheels/ has no wheel of offbeat {{ version }}; see the top of the Dockerfile" >&2; exit 1; }
RUN pip install --no-cache-dir /wheels/*.whl --requirement /wheels/requirements.txt \
    && rm -rf /wheels
{% if plan.files %}
COPY files/ /files/
RUN chmod -R a+rX /files
{% endif %}
RUN useradd --create-home --user-group --uid {{ uid }} offbeat
# As a number, so that Kubernetes can see that it is not root.
USER {{ uid }}:{{ uid }}
WORKDIR /home/offbeat
ENV PYTHONUNBUFFERED=1
{% if plan.python_path %}
ENV PYTHONPATH={{ plan.python_path }}
{% endif %}
STOPSIGNAL SIGTERM
ENTRYPOINT ["offbeat"]
{% endfor %}
