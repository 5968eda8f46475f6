"""Periodically report the host's certificates: those on disk and those that its components actually serve."""

import asyncio
import contextlib
import re
import ssl
from pathlib import Path
from typing import Literal, NamedTuple

from kubefort.kubeadm import kubelet
from kubefort.kubeadm.certificates import CA_FILES, ETCD_CLIENT, KUBELET_SERVING, SERVED_AT, Certificate, certificates
from kubefort.kubeadm.flags import CLIENT_PORT, PEER_PORT
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState
from kubefort.system import tls
from kubefort.system.paths import PKI

from kubefort_agent.core.resources.kubeconfig import parse_kubeconfig
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.system import pki

INTERVAL_S = 60.0
STALE_INTERVAL_S = 5.0
"""Poll interval while a served certificate differs from its file. The API server and etcd reload it automatically."""

TIMEOUT = 3.0

PORTS = {**SERVED_AT, KUBELET_SERVING: kubelet.PORT}
"""Certificate name → the port on the host's address that serves it."""

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n?", re.DOTALL)


class _CertificateOnDisk(NamedTuple):
    """`bundled_with` is the name of the first CA in the same file, if this certificate is an additional CA."""

    pem: bytes
    bundled_with: str | None = None


class CertificateWatcher(HostWatcher):
    name = "certificates"
    waits_at_boot = True
    interval_s = INTERVAL_S
    follows_changes = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        # Certificate name → the PEM that its component serves, or b"" if it serves nothing.
        self._served: dict[str, bytes] = {}

    def forget(self) -> None:
        self._report.publish(certificates=())

    async def check(self) -> None:
        spec = self._spec()
        if spec is None or not spec.reaches("etcd"):
            self.forget()
            return
        on_disk = self._read_certificates(spec)
        await self._update_served(spec.node.address, [name for name in PORTS if name in on_disk])
        states = tuple(self._state(name, stored) for name, stored in on_disk.items())
        self._report.publish(certificates=states)
        # "another" means that a component serves a certificate other than the one on disk.
        is_any_stale = any(state.served == "another" for state in states)
        self.interval_s = STALE_INTERVAL_S if is_any_stale else INTERVAL_S

    async def _update_served(self, address: str, names: list[str]) -> None:
        """Ask the component of each named certificate which one it serves."""
        answers = await asyncio.gather(*(asyncio.to_thread(self._fetch_served, address, PORTS[name]) for name in names))
        served = {}
        for name, pem in zip(names, answers, strict=True):
            # After a timeout, the server may still serve the old certificate, and a rotation must keep waiting for it.
            served[name] = self._served.get(name, b"") if pem is None else pem
        self._served = served

    def _state(self, name: str, stored: _CertificateOnDisk) -> CertificateState:
        served_pem = self._served.get(name)
        served: Literal["", "this", "another", "nothing"]
        if name not in self._served:
            served = ""  # not a serving certificate
        elif not served_pem:
            served = "nothing"
        elif _is_same_certificate(served_pem, stored.pem):
            served = "this"
        else:
            served = "another"
        summary = pki.summary(stored.pem)
        return CertificateState(
            name=name,
            issuer=summary.issuer,
            issuer_key_id=summary.issuer_key_id,
            not_before=summary.not_before,
            not_after=summary.not_after,
            served=served,
            served_not_after=pki.summary(served_pem).not_after if served_pem else 0.0,
            bundled_with=stored.bundled_with or "",
        )

    def _read_certificates(self, spec: NodeSpec) -> dict[str, _CertificateOnDisk]:
        """Return every readable certificate on the host by name. Additional CAs in a file are numbered: "ca (2)"."""
        on_disk = {}
        for path in CA_FILES.values():
            with contextlib.suppress(OSError):
                for number, pem in enumerate(_PEM.findall(self._host.path(path).read_bytes()), start=1):
                    name = str(path.relative_to(PKI).with_suffix(""))
                    if number == 1:
                        on_disk[name] = _CertificateOnDisk(pem)
                    else:
                        on_disk[f"{name} ({number})"] = _CertificateOnDisk(pem, bundled_with=name)
        for certificate in certificates(spec.cluster, spec.node, spec.peers):
            with contextlib.suppress(OSError, ValueError):
                if pems := _PEM.findall(self._read(certificate)):
                    on_disk[certificate.name] = _CertificateOnDisk(pems[0])
        return on_disk

    def _read(self, certificate: Certificate) -> bytes:
        if certificate.path is None and certificate.kubeconfig is not None:
            _, embedded_pem, _ = parse_kubeconfig(self._host.path(certificate.kubeconfig).read_bytes())
            return embedded_pem
        return self._host.resolve(certificate.path or Path()).read_bytes()

    def _fetch_served(self, address: str, port: int) -> bytes | None:
        """Return the served certificate (PEM), b"" if the connection fails, or None on a timeout. This call blocks."""
        client = self._host.path(ETCD_CLIENT) if port in (CLIENT_PORT, PEER_PORT) else None
        return tls.served_certificate(address, port, client, TIMEOUT)


def _is_same_certificate(first_pem: bytes, second_pem: bytes) -> bool:
    return ssl.PEM_cert_to_DER_cert(first_pem.decode().strip()) == ssl.PEM_cert_to_DER_cert(second_pem.decode().strip())
