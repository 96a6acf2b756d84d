"""Deployment helpers of the first release; ``offbeat.deploy.render`` replaces them."""

import yaml

from offbeat.deploy import render
from offbeat.deploy.plan import Deployment


def listening(port: int) -> list[str]:
    """Return a command that fails unless something listens on ``port`` of its machine."""
    code = f"import socket; socket.create_connection(('127.0.0.1', {port}), timeout=3).close()"
    return ["python3", "-c", code]


def connected(port: int) -> list[str]:
    """Return a command that fails unless its machine has a connection to a remote ``port``."""
    code = (
        "import psutil, sys; sys.exit(not any(c.status == 'ESTABLISHED' and c.raddr and "
        f"c.raddr.port == {port} for c in psutil.net_connections('tcp')))"
    )
    return ["python3", "-c", code]


def compose(plan: Deployment, image: str) -> str:
    """Return the text of compose.yaml."""
    return str(render.compose(plan, image=image)["compose.yaml"])


def kubernetes(
    plan: Deployment, image: str, cpus: float, memory: str, storage: str, stay: str
) -> str:
    """Return the Kubernetes manifest, with ``stay`` as the script that starts a pod's command."""
    files = render.kubernetes(plan, image=image, cpus=cpus, memory=memory, storage=storage)
    return _replace_script(str(files["offbeat.yaml"]), "stay.sh", stay)


def kuberay(
    plan: Deployment, image: str, cpus: float, memory: str, storage: str, entry: str
) -> str:
    """Return the RayJob manifest, with ``entry`` as the job's script."""
    files = render.kuberay(plan, image=image, cpus=cpus, memory=memory, storage=storage)
    return _replace_script(str(files["rayjob.yaml"]), "entry.sh", entry)


def _replace_script(manifest: str, name: str, script: str) -> str:
    documents = list(yaml.safe_load_all(manifest))
    for document in documents:
        if document["kind"] == "ConfigMap":
            document["data"][name] = script
    text: str = yaml.safe_dump_all(documents, sort_keys=False)
    return text
