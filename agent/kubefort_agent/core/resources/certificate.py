"""A certificate and its key. The key is generated on this host, and the coordinator signs the CSR."""

import stat
import time
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from kubefort.kubeadm.certificates import CA_FILES, Certificate
from kubefort.system import file_status, files

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.file import restore_step
from kubefort_agent.core.resources.pair import check_period, stored_pair, valid_pair
from kubefort_agent.core.resources.starts import forget_start
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveDirectory, RestoreFile
from kubefort_agent.system import Host, pki
from kubefort_agent.system.fingerprint import fingerprint


@dataclass(frozen=True)
class CertificateFiles(Resource):
    """A certificate file with a .key file next to it. kubelet gets one timestamped PEM file with both, and a symlink.

    The certificate is reissued before it expires, and when its SANs, subject or CA change.
    """

    certificate: Certificate
    algorithm: str
    expires: ClassVar[bool] = True
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def key(self) -> str:
        return f"certificate {self.certificate.name}"

    @property
    def path(self) -> Path:
        if self.certificate.path is None:
            raise ValueError(f"certificate {self.certificate.name} has no file path")
        return self.certificate.path

    @property
    def is_for_kubelet(self) -> bool:
        return self.certificate.name == "kubelet"

    @property
    def key_path(self) -> Path:
        return self.path if self.is_for_kubelet else self.path.with_suffix(".key")

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path, self.key_path)

    async def diff(self, host: Host) -> tuple[str, ...]:
        ca = CA_FILES[self.certificate.ca]
        certificate_fingerprint = fingerprint(host.resolve(self.path))
        token = (
            certificate_fingerprint,
            fingerprint(host.resolve(self.key_path)),
            fingerprint(host.resolve(ca)),
            self.certificate,
            check_period(certificate_fingerprint),
        )
        return await host.cached_check(self.key, token, lambda: self._check(host, ca))

    async def _check(self, host: Host, ca: Path) -> tuple[str, ...]:
        return (*self._content_differences(host, ca), *self._mode_differences(host))

    def _mode_differences(self, host: Host) -> tuple[str, ...]:
        """Return diff lines if other users can read the key or write the certificate."""
        lines = []
        for path, allowed_mode in ((self.path, 0o644), (self.key_path, 0o600)):
            file = host.resolve(path)
            if not file_status.exists(file):
                continue
            mode = stat.S_IMODE(file.stat().st_mode)
            extra_permissions = mode & ~allowed_mode
            if extra_permissions:
                lines.append(f"{path}: mode is {mode:04o}, expected {allowed_mode:04o}")
        return tuple(lines)

    def _content_differences(self, host: Host, ca: Path) -> tuple[str, ...]:
        """Return diff lines if a file is missing, or if the certificate must be reissued."""
        try:
            certificate = host.resolve(self.path).read_bytes()
            key = host.resolve(self.key_path).read_bytes()
            ca_pem = host.path(ca).read_bytes()
        except FileNotFoundError as error:
            return (f"{self.path}: {error.filename} is missing",)
        faults = pki.faults(certificate, key, ca_pem, self.certificate)
        return tuple(f"{self.path}: {fault}" for fault in faults)

    async def apply(self, host: Host) -> None:
        ca = CA_FILES[self.certificate.ca]
        if not self._content_differences(host, ca):
            # The certificate is valid, so only the modes need repair. kubelet's file also contains the key.
            host.resolve(self.path).chmod(0o600 if self.is_for_kubelet else 0o644)
            host.resolve(self.key_path).chmod(0o600)
            return
        ca_pem = host.path(ca).read_bytes()
        certificate_pem, key_pem = await valid_pair(host, self.certificate, self.algorithm, ca_pem)
        if self.is_for_kubelet:
            dated_path = self.path.with_name(time.strftime("kubelet-client-%Y-%m-%d-%H-%M-%S.pem", time.gmtime()))
            files.write(host.path(dated_path), certificate_pem + key_pem, 0o600)
            files.link(host.path(self.path), str(dated_path))
            forget_start(host, "kubelet.service")  # without a restart, kubelet keeps using the old certificate
        else:
            files.write(host.path(self.key_path), key_pem, 0o600)
            files.write(host.path(self.path), certificate_pem, 0o644)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        remove_cached_pair = RestoreFile(str(stored_pair(self.certificate)))
        if self.is_for_kubelet:
            return (RemoveDirectory(str(self.path.parent), recursive=True), remove_cached_pair)
        return (restore_step(host, self.path), restore_step(host, self.key_path), remove_cached_pair)
