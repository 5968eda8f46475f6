"""Mounts of the host's CA trust store, so that components trust the same CAs as the host.

kubeadm (cmd/kubeadm/app/phases/controlplane/volumes.go) mounts each directory of a fixed list that exists. Which ones
exist depends on the distribution.
"""

from kubefort_agent.core.components.component import Context, Mount

_COMMON = (("ca-certs", "/etc/ssl/certs"),)
_DEBIAN = (
    ("etc-ca-certificates", "/etc/ca-certificates"),
    ("usr-local-share-ca-certificates", "/usr/local/share/ca-certificates"),
    ("usr-share-ca-certificates", "/usr/share/ca-certificates"),
)
_REDHAT = (("etc-pki-ca-trust", "/etc/pki/ca-trust"), ("etc-pki-tls-certs", "/etc/pki/tls/certs"))

DIRECTORIES: dict[str, tuple[tuple[str, str], ...]] = {"debian": _DEBIAN, "el": _REDHAT}


def ca_mounts(context: Context) -> tuple[Mount, ...]:
    """Return the trust store mounts for the host's distribution family."""
    directories = _COMMON + DIRECTORIES.get(context.facts.os_family, ())
    return tuple(Mount(name, directory, directory) for name, directory in directories)
