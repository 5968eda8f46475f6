"""A certificate and its key. The key is generated on this host, and the coordinator signs the CSR."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.kubeadm.certificates import CA_FILES, Certificate
from kubefort.system import files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import before
from kubefort_agent.core.resources.pair import check_period, stored_pair, valid_pair
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory, RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint


@dataclass(frozen=True)
class CertificateFiles(Resource):
    """A certificate file with a .key file next to it. kubelet gets one timestamped PEM file with both, and a symlink.

    The certificate is reissued before it expires, and when its SANs, subject or CA change.
    """

    certificate: Certificate
    algorithm: str
    expires: ClassVar[bool] = True

    @property
    def key(self) -> str:
        return f"certificate {self.certificate.name}"

    @property
    def path(self) -> Path:
        if self.certificate.path is None:
            raise ValueError(f"certificate {self.certificate.name} has no file path")
        return self.certificate.path

    @property
    def is_kubelets(self) -> bool:
        return self.certificate.name == "kubelet"

    @property
    def key_path(self) -> Path:
        return self.path if self.is_kubelets else self.path.with_suffix(".key")

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path, self.key_path)

    async def diff(self, host: Host) -> tuple[str, ...]:
        ca = CA_FILES[self.certificate.ca]
        fingerprints = tuple(fingerprint(host.resolve(path)) for path in (self.path, self.key_path, ca))
        token = (fingerprints, self.certificate, check_period(fingerprints[0]))
        return await host.cached_check(self.key, token, lambda: self._check(host, ca))

    async def _check(self, host: Host, ca: Path) -> tuple[str, ...]:
        return (*await self._faults(host, ca), *self._modes(host))

    def _modes(self, host: Host) -> tuple[str, ...]:
        """Return diff lines if other users can read the key or write the certificate."""
        lines = []
        for path, wanted in ((self.path, 0o644), (self.key_path, 0o600)):
            local = host.resolve(path)
            found = local.stat().st_mode & 0o7777 if local.exists() else wanted
            if found & ~wanted:
                lines.append(f"{path}: mode is {found:04o}, expected {wanted:04o}")
        return tuple(lines)

    async def _faults(self, host: Host, ca: Path) -> tuple[str, ...]:
        try:
            certificate = host.resolve(self.path).read_bytes()
            key = host.resolve(self.key_path).read_bytes()
            signer = host.path(ca).read_bytes()
        except FileNotFoundError as error:
            return (f"{self.path}: {error.filename} is missing",)
        faults = await host.pki.faults(certificate, key, signer, self.certificate)
        return tuple(f"{self.path}: {fault}" for fault in faults)

    async def apply(self, host: Host) -> None:
        ca = CA_FILES[self.certificate.ca]
        if not await self._faults(host, ca):
            host.resolve(self.path).chmod(0o600 if self.is_kubelets else 0o644)
            host.resolve(self.key_path).chmod(0o600)
            return
        signer = host.path(ca).read_bytes()
        signed, key = await valid_pair(host, self.certificate, self.algorithm, signer)
        if self.is_kubelets:
            dated = self.path.with_name(time.strftime("kubelet-client-%Y-%m-%d-%H-%M-%S.pem", time.gmtime()))
            files.write(host.path(dated), signed + key, 0o600)
            files.link(host.path(self.path), str(dated))
            forget_start(host, "kubelet.service")  # without a restart, kubelet keeps using the old certificate
        else:
            files.write(host.path(self.key_path), key, 0o600)
            files.write(host.path(self.path), signed, 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        cached = RestoreFile(str(stored_pair(self.certificate)))
        if self.is_kubelets:
            return (RemoveDirectory(str(self.path.parent), recursive=True), cached)
        return (before(host, self.path), before(host, self.key_path), cached)
