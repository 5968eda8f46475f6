"""A kubeconfig with its own client certificate."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import yaml
from kubefort.config import kubectl_yaml
from kubefort.errors import MALFORMED
from kubefort.kubeadm.certificates import Certificate
from kubefort.kubeadm.documents import kubeconfig
from kubefort.system import files

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import before
from kubefort_agent.core.resources.pair import check_period, stored_pair, valid_pair
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint


@dataclass(frozen=True)
class Kubeconfig(Resource):
    """A kubeconfig as kubeadm writes it (phases/kubeconfig, util/kubeconfig).

    The key and certificate are embedded, except in kubelet's kubeconfig, which refers to kubelet's PEM file.
    """

    certificate: Certificate
    algorithm: str
    server: str
    cluster_name: str
    ca: Path
    expires: ClassVar[bool] = True

    @property
    def key(self) -> str:
        return f"kubeconfig {self.certificate.name}"

    @property
    def path(self) -> Path:
        if self.certificate.kubeconfig is None:
            raise ValueError(f"certificate {self.certificate.name} has no kubeconfig")
        return self.certificate.kubeconfig

    @property
    def uses_pem_file(self) -> bool:
        return self.certificate.path is not None

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        file = fingerprint(host.path(self.path))
        token = (file, fingerprint(host.path(self.ca)), self, check_period(file))
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        try:
            found, certificate, key = parsed(host.path(self.path).read_bytes())
            ca = host.path(self.ca).read_bytes()
        except FileNotFoundError as error:
            return (f"{self.path}: {error.filename} is missing",)
        except ValueError as error:
            return (f"{self.path}: {error}",)
        lines = []
        if host.path(self.path).stat().st_mode & 0o777 != 0o600:
            lines.append(f"{self.path}: mode is not 0600")
        if found != self.document(ca, certificate, key):
            lines.append(f"{self.path}: cluster, context or user differs (expected server {self.server})")
        if not self.uses_pem_file:
            faults = await host.pki.faults(certificate, key, ca, self.certificate)
            lines += [f"{self.path}: {fault}" for fault in faults]
        return tuple(lines)

    def document(self, ca: bytes, certificate: bytes, key: bytes) -> dict[str, Any]:
        """Return the content of the kubeconfig, with user and context names in kubeadm's format."""
        config = kubeconfig(
            self.cluster_name, self.server, self.certificate.common_name, ca=ca, certificate=certificate, key=key
        )
        if self.uses_pem_file:
            pem = str(self.certificate.path)
            config["users"][0]["user"] = {"client-certificate": pem, "client-key": pem}
        return config

    async def apply(self, host: Host) -> None:
        ca = host.path(self.ca).read_bytes()
        certificate = b""
        key = b""
        if not self.uses_pem_file:
            certificate, key = await self._credentials(host, ca)
        text = kubectl_yaml.dump(self.document(ca, certificate, key), sort_keys=False)
        files.write(host.path(self.path), text, 0o600)

    async def _credentials(self, host: Host, ca: bytes) -> tuple[bytes, bytes]:
        """Return a valid certificate and key: from the current file, from the cache, or newly issued."""
        try:
            _, certificate, key = parsed(host.path(self.path).read_bytes())
        except (OSError, ValueError):
            certificate = b""
            key = b""
        if not certificate or await host.pki.faults(certificate, key, ca, self.certificate):
            return await valid_pair(host, self.certificate, self.algorithm, ca)
        return certificate, key

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        cached = () if self.uses_pem_file else (RestoreFile(str(stored_pair(self.certificate))),)
        return (before(host, self.path), *cached)


def parsed(text: bytes) -> tuple[object, bytes, bytes]:
    """Return a parsed kubeconfig and its embedded certificate and key (PEM, or empty). Raises ValueError."""
    try:
        found = yaml.safe_load(text)
        user = found["users"][0]["user"]
        certificate, key = (base64.b64decode(user.get(f"client-{name}-data", "")) for name in ("certificate", "key"))
        return found, certificate, key
    except (yaml.YAMLError, *MALFORMED) as error:
        raise ValueError("is not a valid kubeconfig with a user entry") from error
