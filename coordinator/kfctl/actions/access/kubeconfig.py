"""Build a kubeconfig with a client certificate that the coordinator signs."""

import base64
from pathlib import Path
from typing import NamedTuple

import yaml
from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput
from kubefort.kubeadm.documents import kubeconfig
from kubefort.pki import identity

from kfctl.api.client import connect
from kfctl.output.formatting import clock

ADMIN = "kubernetes-admin"


class KubeconfigAccess(NamedTuple):
    """Whose kubeconfig it is: the CAs (base64) of its clusters, and the names in its client certificates."""

    cas: list[str]
    users: list[str]


def render(cluster: str, server: str, ca: str, certificate: str, key: str, *, user: str = ADMIN) -> str:
    """Render a kubeconfig in the format of kubeadm's admin.conf. `ca`, `certificate` and `key` are PEM."""
    document = kubeconfig(cluster, server, user, ca=ca.encode(), certificate=certificate.encode(), key=key.encode())
    return kubectl_yaml.dump(document, sort_keys=False)


def _user_name(certificate: str) -> str:
    return identity.subject_names(identity.load_certificate(certificate)).common_name


def access(content: bytes) -> KubeconfigAccess | None:
    """Return the clusters and users of a kubeconfig, or None unless it has embedded certificates for all of them."""
    try:
        document = yaml.safe_load(content)
        cas = [entry["cluster"]["certificate-authority-data"] for entry in document["clusters"]]
        certificates = [base64.b64decode(entry["user"]["client-certificate-data"]) for entry in document["users"]]
        return KubeconfigAccess(cas, [_user_name(certificate.decode()) for certificate in certificates])
    except yaml.YAMLError, TypeError, KeyError, ValueError, InvalidInput:
        return None


async def issue(config: Path, user: str | None, groups: tuple[str, ...], lifetime_s: float) -> tuple[str, str]:
    """Generate a key, and get a certificate for it from the coordinator. Return the kubeconfig and a line about it.

    Without `user`, the certificate is the administrator's. A lifetime of 0 selects the default.
    """
    key = identity.new_key()
    async with connect(config) as client:
        answer = await client.kubeconfig(identity.new_csr(key, ADMIN), user, groups, lifetime_s)
    name = _user_name(answer.certificate)
    expires = identity.not_after(answer.certificate)
    summary = f"the certificate of {name} is valid until {clock(expires)}"
    if expires >= identity.not_after(answer.ca):
        summary += ", when the CA expires"
    content = render(answer.cluster_name or "kubernetes", answer.server, answer.ca, answer.certificate, key, user=name)
    return content, summary
