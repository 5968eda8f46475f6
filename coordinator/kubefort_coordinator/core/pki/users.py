"""Client certificates of the people who use the Kubernetes API.

Kubernetes cannot revoke a certificate. So a person gets no name or group whose rights the cluster itself depends on,
and deleting that person's role bindings always ends the access.
"""

import datetime
import time
from collections.abc import Sequence
from typing import Literal

from kubefort.errors import InvalidInput, Refused
from kubefort.model.text import printable
from kubefort.pki import identity
from kubefort.pki.ca import CERTIFICATE_LIFETIME, CertificateAuthority

MAX_NAME = 64
"""Bytes in a common name or an organization (RFC 5280, appendix A.1)."""
MAX_GROUPS = 32

_RESERVED_PREFIXES = ("system:", "kubeadm:", "kubefort:")
_RESERVED_USERS = (
    "front-proxy-client",
    "kube-apiserver",
    "kube-apiserver-etcd-client",
    "kube-apiserver-kubelet-client",
    "kubefort-coordinator",
    "kubernetes-admin",
    "kubernetes-super-admin",
)


def check(user: str, groups: Sequence[str]) -> None:
    """Raise InvalidInput for a malformed name, and Refused for one that belongs to the cluster."""
    if len(groups) > MAX_GROUPS:
        raise InvalidInput(f"found {len(groups)} groups, expected at most {MAX_GROUPS}")
    _check_name("user", user)
    for group in groups:
        _check_name("group", group)


def _check_name(kind: Literal["user", "group"], name: str) -> None:
    is_well_formed = (
        name.isprintable() and 1 <= len(name.encode()) <= MAX_NAME and name == name.strip() and "," not in name
    )
    if not is_well_formed:
        raise InvalidInput(
            f'invalid {kind} name "{printable(name, 2 * MAX_NAME)}": expected 1 to {MAX_NAME} bytes of printable '
            "text, without commas and without spaces at either end",
            "pass one --user, and one --group for each group",
        )
    is_reserved_user = kind == "user" and name in _RESERVED_USERS
    if is_reserved_user or name.startswith(_RESERVED_PREFIXES):
        raise Refused(
            f"cannot issue a certificate for the {kind} {name}: the name is reserved for the cluster itself",
            "choose another name, and grant it a role; for an administrator, run `kubectl create "
            f"clusterrolebinding NAME --clusterrole cluster-admin --{kind} NAME`",
        )


def lifetime(seconds: float, ca: CertificateAuthority) -> datetime.timedelta:
    """Return the requested lifetime, shortened to that of the CA, after which the API server rejects the certificate.

    Raises InvalidInput if `seconds` is out of range, and Refused if the CA has expired.
    """
    if not 1 <= seconds <= CERTIFICATE_LIFETIME.total_seconds():
        raise InvalidInput(
            f"invalid lifetime of {seconds:.0f}s: expected 1s to {CERTIFICATE_LIFETIME.days}d", "pass another --ttl"
        )
    remaining = identity.not_after(ca.certificate) - time.time()
    if remaining <= 0:
        raise Refused("cannot issue a certificate: the Kubernetes CA has expired", "run `kfctl doctor`")
    return datetime.timedelta(seconds=min(seconds, remaining))
