"""Periodically report the host's certificates: those on disk and those that its components actually serve."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
from pathlib import Path
from typing import Literal

from kubefort.kubeadm import kubelet
from kubefort.kubeadm.certificates import CA_FILES, ETCD_CLIENT, KUBELET_SERVING, SERVED_AT, Certificate, certificates
from kubefort.kubeadm.flags import CLIENT_PORT, PEER_PORT
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import CertificateState
from kubefort.system import tls
from kubefort.system.paths import PKI

from kubefort_agent.core.resources.kubeconfig import parse_kubeconfig
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope

INTERVAL_S = 60.0
STALE_INTERVAL_S = 5.0
"""Poll interval while a served certificate differs from its file. The API server and etcd reload it automatically."""

TIMEOUT = 3.0

PORTS = {**SERVED_AT, KUBELET_SERVING: kubelet.PORT}
"""Certificate name → the port on the host's address that serves it."""

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----\n?", re.DOTALL)


class CertificateWatcher(HostWatcher):
    name = "certificates"
    interval_s = INTERVAL_S
    follows_changes = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._described: dict[bytes, tuple[str, str, float, float]] = {}
        self._presented: dict[str, bytes] = {}

    def forget(self) -> None:
        self._report.publish(certificates=())

    async def check(self) -> None:
        """Parse only new certificates, because parsing starts a subprocess."""
        if (spec := self._spec()) is None or not spec.reaches("etcd"):
            self.forget()
            return
        files, bundled_with = self._files(spec)
        served = await asyncio.gather(
            *(asyncio.to_thread(self._served, spec.node.address, PORTS[name]) for name in PORTS if name in files)
        )
        # A slow server may still serve the old certificate, and a rotation must keep waiting for it.
        presented = self._presented = {
            name: self._presented.get(name, b"") if pem is None else pem
            for name, pem in zip((name for name in PORTS if name in files), served, strict=True)
        }
        pems = {*files.values(), *filter(None, presented.values())}
        new = list(pems - self._described.keys())
        known = self._described | dict(zip(new, await asyncio.gather(*map(self._host.pki.describe, new)), strict=True))
        self._described = {pem: known[pem] for pem in pems}
        states = tuple(
            self._state(name, pem, presented.get(name), bundled_with.get(name, "")) for name, pem in files.items()
        )
        self._report.publish(certificates=states)
        self.interval_s = STALE_INTERVAL_S if any(state.served == "another" for state in states) else INTERVAL_S

    def _state(self, name: str, pem: bytes, presented: bytes | None, bundled_with: str) -> CertificateState:
        ca, signer, not_before, not_after = self._described[pem]
        served: Literal["", "this", "another", "nothing"] = ""
        served_not_after = 0.0
        if presented is not None:
            served = "nothing" if not presented else "this" if _same(presented, pem) else "another"
            served_not_after = self._described[presented][3] if presented else 0.0
        return CertificateState(name, ca, signer, not_before, not_after, served, served_not_after, bundled_with)

    def _files(self, spec: NodeSpec) -> tuple[dict[str, bytes], dict[str, str]]:
        """Return name → PEM of every certificate on the host, and name → first CA for additional CAs in a bundle."""
        found: dict[str, bytes] = {}
        bundled_with: dict[str, str] = {}
        for path in CA_FILES.values():
            with contextlib.suppress(OSError):
                for number, pem in enumerate(_PEM.findall(self._host.path(path).read_bytes())):
                    first = str(path.relative_to(PKI).with_suffix(""))
                    name = f"{first} ({number + 1})" if number else first
                    found[name] = pem
                    bundled_with[name] = first if number else ""
        for certificate in certificates(spec.cluster, spec.node, spec.peers):
            with contextlib.suppress(OSError, ValueError):
                if pems := _PEM.findall(self._read(certificate)):
                    found[certificate.name] = pems[0]
        return found, bundled_with

    def _read(self, certificate: Certificate) -> bytes:
        if certificate.path is None and certificate.kubeconfig is not None:
            return parse_kubeconfig(self._host.path(certificate.kubeconfig).read_bytes())[1]
        return self._host.resolve(certificate.path or Path()).read_bytes()

    def _served(self, address: str, port: int) -> bytes | None:
        """Return the served certificate (PEM), b"" if the connection fails, or None on a timeout. This call blocks."""
        client = self._host.path(ETCD_CLIENT) if port in (CLIENT_PORT, PEER_PORT) else None
        return tls.served_certificate(address, port, client, TIMEOUT)


def _same(one: bytes, other: bytes) -> bool:
    return ssl.PEM_cert_to_DER_cert(one.decode().strip()) == ssl.PEM_cert_to_DER_cert(other.decode().strip())
