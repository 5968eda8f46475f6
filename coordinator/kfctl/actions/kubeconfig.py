"""Build a kubeconfig with a client certificate that the coordinator signs."""

from __future__ import annotations

import base64
from pathlib import Path

import yaml
from kubefort.config import kubectl_yaml
from kubefort.pki import identity

from kfctl.api.client import connect

USER = "kubernetes-admin"


def render(cluster: str, server: str, ca: str, certificate: str, key: str) -> str:
    """Render a kubeconfig in the format of kubeadm's admin.conf. `ca`, `certificate` and `key` are PEM."""

    def data(pem: str) -> str:
        return base64.b64encode(pem.encode()).decode()

    context = f"{USER}@{cluster}"
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"certificate-authority-data": data(ca), "server": server}}],
        "contexts": [{"name": context, "context": {"cluster": cluster, "user": USER}}],
        "current-context": context,
        "preferences": {},
        "users": [{"name": USER, "user": {"client-certificate-data": data(certificate), "client-key-data": data(key)}}],
    }
    return kubectl_yaml.dump(document, sort_keys=False)


def cas(kubeconfig: bytes) -> list[str]:
    """Return the CA data of each cluster in a kubeconfig, or an empty list if the input is not a kubeconfig."""
    try:
        return [each["cluster"]["certificate-authority-data"] for each in yaml.safe_load(kubeconfig)["clusters"]]
    except (yaml.YAMLError, TypeError, KeyError):
        return []


async def issue(config: Path) -> str:
    """Generate a key, get a certificate for it from the coordinator, and return the kubeconfig."""
    key = identity.new_key()
    async with connect(config) as client:
        answer = await client.kubeconfig(identity.new_csr(key, USER))
    return render(answer.cluster_name or "kubernetes", answer.server, answer.ca, answer.certificate, key)
