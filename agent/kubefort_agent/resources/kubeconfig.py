"""A kubeconfig with a certificate of its own."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from kubefort.kubeadm.certificates import Certificate
from kubefort.system import files

from kubefort_agent.host import Host
from kubefort_agent.host.digest import fingerprint
from kubefort_agent.resources.base import Resource
from kubefort_agent.resources.file import before
from kubefort_agent.resources.pair import jittered_hour, stored_pair, valid_pair
from kubefort_agent.resources.undo import RestoreFile, Undo


@dataclass(frozen=True)
class Kubeconfig(Resource):
    """A kubeconfig as kubeadm writes it (phases/kubeconfig, util/kubeconfig): key and certificate inside, except
    kubelet's, which names kubelet's PEM."""

    certificate: Certificate
    algorithm: str
    server: str
    cluster_name: str
    ca: Path

    @property
    def key(self) -> str:
        return f"kubeconfig {self.certificate.name}"

    @property
    def path(self) -> Path:
        if self.certificate.kubeconfig is None:
            raise ValueError(f"certificate {self.certificate.name} has no kubeconfig")
        return self.certificate.kubeconfig

    @property
    def names_a_file(self) -> bool:
        return self.certificate.path is not None

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        file = fingerprint(host.path(self.path))
        mark = (file, fingerprint(host.path(self.ca)), self, jittered_hour(file))
        return await host.cached_check(self.key, mark, lambda: self._look(host))

    async def _look(self, host: Host) -> tuple[str, ...]:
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
            lines.append(f"{self.path}: cluster, context or user differ (wanted server {self.server})")
        if not self.names_a_file:
            faults = await host.pki.faults(certificate, key, ca, self.certificate)
            lines += [f"{self.path}: {fault}" for fault in faults]
        return tuple(lines)

    def document(self, ca: bytes, certificate: bytes, key: bytes) -> dict[str, Any]:
        """The kubeconfig's content; kubeadm's names of user and context (kubelet's: default-auth)."""
        user = self.certificate.common_name
        if self.names_a_file:
            pem = str(self.certificate.path)
            credentials: dict[str, str] = {"client-certificate": pem, "client-key": pem}
        else:
            credentials = {"client-certificate-data": _base64(certificate), "client-key-data": _base64(key)}
        context = f"{user}@{self.cluster_name}"
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [
                {
                    "name": self.cluster_name,
                    "cluster": {"certificate-authority-data": _base64(ca), "server": self.server},
                }
            ],
            "contexts": [{"name": context, "context": {"cluster": self.cluster_name, "user": user}}],
            "current-context": context,
            "preferences": {},
            "users": [{"name": user, "user": credentials}],
        }

    async def apply(self, host: Host) -> None:
        ca = host.path(self.ca).read_bytes()
        certificate, key = b"", b""
        if not self.names_a_file:
            certificate, key = await self._credentials(host, ca)
        text = yaml.safe_dump(self.document(ca, certificate, key), sort_keys=False)
        files.write(host.path(self.path), text, 0o600)

    async def _credentials(self, host: Host, ca: bytes) -> tuple[bytes, bytes]:
        """Certificate and key of the file as it is where they are still good, else those that we keep, or new ones."""
        try:
            _, certificate, key = parsed(host.path(self.path).read_bytes())
        except (OSError, ValueError):
            certificate, key = b"", b""
        if not certificate or await host.pki.faults(certificate, key, ca, self.certificate):
            return await valid_pair(host, self.certificate, self.algorithm, ca)
        return certificate, key

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        kept = () if self.names_a_file else (RestoreFile(str(stored_pair(self.certificate))),)
        return (before(host, self.path), *kept)


def parsed(text: bytes) -> tuple[object, bytes, bytes]:
    """A kubeconfig, and the certificate and key in it (PEM, empty where it has none). Raises ValueError."""
    try:
        found = yaml.safe_load(text)
        user = found["users"][0]["user"]
        certificate, key = (base64.b64decode(user.get(f"client-{name}-data", "")) for name in ("certificate", "key"))
        return found, certificate, key
    except (yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError) as error:
        raise ValueError("is no kubeconfig with a user") from error


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
