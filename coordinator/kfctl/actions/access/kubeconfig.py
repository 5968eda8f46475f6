"""Build a kubeconfig with a client certificate that the coordinator signs."""

import base64
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import yaml
from kubefort.config import kubectl_yaml
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.documents import kubeconfig
from kubefort.model.access import OPERATOR_USER_PREFIX
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.pki import fleet_ca, identity
from kubefort.system import file_status, files, user_files
from kubefort.v1.control_pb2 import IssueKubeconfigResponse

from kfctl.actions.access import addresses
from kfctl.api.client import connect
from kfctl.output.formatting import clock

ADMIN = "kubernetes-admin"
_ID_DIGITS = 8
_NAME_OF_EVERY_API_SERVER = "kubernetes"


class KubeconfigAccess(NamedTuple):
    """Whose kubeconfig it is: the CAs (base64) of its clusters, and the names in its client certificates."""

    cas: list[str]
    users: list[str]


class IssuedKubeconfig(NamedTuple):
    """A kubeconfig, and the lines to print about it."""

    content: str
    notes: list[str]


def _user_name(certificate: str) -> str:
    return identity.subject_names(identity.load_certificate(certificate)).common_name


def _access(content: bytes) -> KubeconfigAccess | None:
    """Return the clusters and users of a kubeconfig, or None unless it has embedded certificates for all of them."""
    try:
        document = yaml.safe_load(content)
        cas = [entry["cluster"]["certificate-authority-data"] for entry in document["clusters"]]
        certificates = [base64.b64decode(entry["user"]["client-certificate-data"]) for entry in document["users"]]
        names = [_user_name(certificate.decode()) for certificate in certificates]
    except yaml.YAMLError, TypeError, KeyError, ValueError, RecursionError, InvalidInput:
        return None
    # Any administrator's kubeconfig renews another, such as one of a revoked operator or from Kubefort 0.1.0.
    return KubeconfigAccess(cas, [ADMIN if name.startswith(OPERATOR_USER_PREFIX) else name for name in names])


def save(file: Path, content: str) -> None:
    """Write a kubeconfig. Raises Refused if that would replace anything but one for the same cluster and user."""
    if file_status.exists(file):
        is_small_file = file_status.is_file(file) and file.stat().st_size <= user_files.MAX_KEY_BYTES
        existing = _access(user_files.read_bytes(file, user_files.MAX_KEY_BYTES)) if is_small_file else None
        if existing is None or existing != _access(content.encode()):
            raise Refused(
                f"cannot overwrite {file}: it is not a kubeconfig for this cluster and user alone",
                "move the file away, or pass another path to --output-file",
            )
    files.write(file.absolute(), content, 0o600)


async def issue(
    config: Path, user: str | None, groups: tuple[str, ...], lifetime_s: float, server: str | None = None
) -> IssuedKubeconfig:
    """Generate a key, get a certificate for it from the coordinator, and return a kubeconfig with both.

    Without `user`, the certificate is the operator's own. A lifetime of 0 selects the default. `server` is the value
    of --server, or None for the cluster's endpoint.
    """
    url = None if server is None else addresses.of_api(server)
    key = identity.new_key()
    async with connect(config) as client:
        cluster = (await client.overview(NO_HOSTS)).cluster if url else None
        answer = await client.kubeconfig(identity.new_csr(key, ADMIN), user, groups, lifetime_s)
        operator = client.operator.identity

    # kubectl merges kubeconfigs by the names of their entries, so these must differ even if two clusters have one name.
    cluster_name = f"{answer.cluster_name or 'kubernetes'}-{fleet_ca.fleet_id(operator.ca)[:_ID_DIGITS]}"
    owner = f"operator:{operator.common_name}" if user is None else user
    document = kubeconfig(
        cluster_name,
        url or answer.server,
        owner,
        ca=answer.ca.encode(),
        certificate=answer.certificate.encode(),
        key=key.encode(),
    )
    context = document["current-context"]
    document["users"][0]["name"] = context
    document["contexts"][0]["context"]["user"] = context
    if url is not None:
        certified_names = (urlsplit(answer.server).hostname, *(cluster.cert_sans if cluster else ()))
        if urlsplit(url).hostname not in certified_names:
            document["clusters"][0]["cluster"]["tls-server-name"] = _NAME_OF_EVERY_API_SERVER
    return IssuedKubeconfig(kubectl_yaml.dump(document, sort_keys=False), _notes(answer))


def _notes(answer: IssueKubeconfigResponse) -> list[str]:
    expires = identity.not_after(answer.certificate)
    summary = f"the certificate of {_user_name(answer.certificate)} is valid until {clock(expires)}"
    if expires >= identity.not_after(answer.ca):
        summary += ", when the CA expires"
    if not answer.not_bound:
        return [summary]
    return [summary, f"warning: it may have no rights until the coordinator can bind it: {answer.not_bound}"]
