"""The kubeconfig that kubectl uses on a control-plane host."""

from dataclasses import dataclass
from pathlib import Path

import yaml
from kubefort.config import kubectl, kubectl_yaml
from kubefort.errors import MALFORMED, KubefortError
from kubefort.system import file_status, files
from kubefort.system.paths import KUBERNETES

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.undo import RemoveKubectlEntries, Undo, edit_kubectl_entries
from kubefort_agent.system import Host
from kubefort_agent.system.fingerprint import fingerprint

ADMIN = KUBERNETES / "admin.conf"
COPY = kubectl.DIRECTORY / kubectl.SOURCE


@dataclass(frozen=True)
class KubectlConfig(Resource):
    """A copy of admin.conf for the cluster's endpoint, and the users' entries made from it (kubefort.config.kubectl).

    The entries therefore follow certificate renewals and CA rotations.
    """

    server: str
    check_interval_s = 60.0
    key = "kubeconfig for kubectl"
    watched = (ADMIN,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        token = (fingerprint(host.path(ADMIN)), fingerprint(host.path(COPY)), self)
        return await host.cached_check(self.key, token, lambda: self._check(host))

    async def _check(self, host: Host) -> tuple[str, ...]:
        if not file_status.exists(host.path(COPY)) or file_status.exists(_update_marker(host)):
            return (f"{COPY}: is missing",)
        return () if host.path(COPY).read_text() == self._content(host) else (f"{COPY}: differs from {ADMIN}",)

    def _content(self, host: Host) -> str:
        try:
            config = yaml.safe_load(host.path(ADMIN).read_bytes())
            config["clusters"][0]["cluster"]["server"] = self.server
        except (yaml.YAMLError, *MALFORMED) as error:
            raise KubefortError(f"{ADMIN} is not a valid kubeconfig") from error
        return kubectl_yaml.dump(config, sort_keys=False)

    async def apply(self, host: Host) -> None:
        content = self._content(host)
        files.write(_update_marker(host), "")
        files.write(host.path(COPY), content, 0o600)
        await edit_kubectl_entries(host, "update")
        files.remove(_update_marker(host))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveKubectlEntries(),)


def _update_marker(host: Host) -> Path:
    """Return the file that exists while the users' entries are updated, so that a crash does not skip a user."""
    return host.path(kubectl.DIRECTORY / "updating")
