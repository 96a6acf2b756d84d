# The image of all nodes:  docker build --target offbeat-{{ plan.device }} --tag {{ image }} .
# offbeat is on no package index, so put its wheel into wheels/ first:
#   pip wheel --no-deps --wheel-dir wheels PATH-OF-OFFBEAT

FROM python:{{ python }}-slim-bookworm AS cpu
# torch without CUDA: a tenth of the size
ENV TORCH_INDEX=https://download.pytorch.org/whl/cpu

FROM python:{{ python }}-slim-bookworm AS cuda
# torch includes the CUDA libraries, and NVIDIA's container runtime adds the host's driver.
# NVIDIA_REQUIRE_CUDA decides which drivers the image starts on, so keep it in line with torch.
{% if needs_cuda_13 %}
ENV NVIDIA_REQUIRE_CUDA="cuda>=13.0"
# Without an index, pip installs the default CUDA build of this torch release.
ENV TORCH_INDEX=""
{% else %}
ENV NVIDIA_REQUIRE_CUDA="cuda>=12.0"
ENV TORCH_INDEX=https://download.pytorch.org/whl/cu126
{% endif %}
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility
# Some clusters, such as GKE, mount the driver here instead.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=/usr/local/nvidia/bin:$PATH
# Triton and torch.compile build their kernels' launchers with a compiler.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*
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
COPY --chown={{ uid }}:{{ uid }} files/ /files/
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
