"""A kubeconfig with its own client certificate."""

import base64
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import yaml
from kubefort.config import kubectl_yaml
from kubefort.errors import MALFORMED
from kubefort.kubeadm.certificates import Certificate
from kubefort.kubeadm.documents import kubeconfig

from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
from kubefort_agent.core.resources.file import restore_step, write_generated
from kubefort_agent.core.resources.pair import PemPair, check_period, stored_pair, valid_pair
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, pki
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
    check_interval_s = WATCHED_INTERVAL_S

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
        file_fingerprint = fingerprint(host.path(self.path))
        token = (file_fingerprint, fingerprint(host.path(self.ca)), self, check_period(file_fingerprint))
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        try:
            actual, certificate, key = parse_kubeconfig(host.path(self.path).read_bytes())
            ca = host.path(self.ca).read_bytes()
        except FileNotFoundError as error:
            return (f"{self.path}: {error.filename} is missing",)
        except ValueError as error:
            return (f"{self.path}: {error}",)
        lines = []
        if host.path(self.path).stat().st_mode & 0o777 != 0o600:
            lines.append(f"{self.path}: mode is not 0600")
        if actual != self.document(ca, certificate, key):
            lines.append(f"{self.path}: cluster, context or user differs (expected server {self.server})")
        if not self.uses_pem_file:
            faults = pki.faults(certificate, key, ca, self.certificate)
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
        if self.uses_pem_file:
            document = self.document(ca, certificate=b"", key=b"")
        else:
            certificate, key = await self._credentials(host, ca)
            document = self.document(ca, certificate, key)
        write_generated(host, self.path, kubectl_yaml.dump(document, sort_keys=False).encode(), 0o600)

    async def _credentials(self, host: Host, ca: bytes) -> PemPair:
        """Return a valid certificate and key: from the current file, from the cache, or newly issued."""
        try:
            current = parse_kubeconfig(host.path(self.path).read_bytes())
        except OSError, ValueError:
            current = None
        if current is not None and current.certificate:
            faults = pki.faults(current.certificate, current.key, ca, self.certificate)
            if not faults:
                return PemPair(current.certificate, current.key)
        return await valid_pair(host, self.certificate, self.algorithm, ca)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        steps = [restore_step(host, self.path)]
        if not self.uses_pem_file:
            steps.append(RestoreFile(str(stored_pair(self.certificate))))
        return tuple(steps)


class ParsedKubeconfig(NamedTuple):
    """A kubeconfig, and the PEM certificate and key of its first user, which are empty unless they are embedded."""

    document: object
    certificate: bytes
    key: bytes


def parse_kubeconfig(text: bytes) -> ParsedKubeconfig:
    """Parse a kubeconfig. Raises ValueError if it is invalid or has no user."""
    try:
        document = yaml.safe_load(text)
        user = document["users"][0]["user"]
        certificate = base64.b64decode(user.get("client-certificate-data", ""))
        key = base64.b64decode(user.get("client-key-data", ""))
    except (yaml.YAMLError, *MALFORMED) as error:
        raise ValueError("is not a valid kubeconfig with a user entry") from error
    return ParsedKubeconfig(document, certificate, key)
