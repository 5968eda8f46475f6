"""Kubefort's keys in the configuration files of containerd and crictl, which belong to the host's owner."""

from __future__ import annotations

import shutil
from dataclasses import dataclass, replace
from pathlib import Path

from kubefort.errors import InvalidInput, Unavailable
from kubefort.system import files

from kubefort_agent.core.resources import containerd_plan
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import LINKS
from kubefort_agent.core.resources.containerd_merge import ContainerdRequirements
from kubefort_agent.core.resources.containerd_plan import ContainerdPlan
from kubefort_agent.core.resources.starts import RESTART_DUE, forget_start
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile, RevertEdits
from kubefort_agent.system import Host
from kubefort_agent.system.config_edits import Data, Edits, changed_keys, local, read
from kubefort_agent.system.config_formats import YAML
from kubefort_agent.system.runtimes import containerd_config
from kubefort_agent.system.runtimes.containerd_config import CERTS, CONFIG, DROP_INS, SOCKET, UNIT

CRICTL_CONFIG = "/etc/crictl.yaml"


@dataclass(frozen=True)
class ContainerdConfig(Resource):
    """The keys that Kubernetes needs. A running containerd is restarted after a change, which does not stop pods.

    The version and the files are read at every check, because containerd may be installed or upgraded at any time.
    `socket` and `certs_directory` are the values that the other resources were built with. `bundled` is the version
    of the bundle's containerd if the host runs that. Its unit follows this resource, and does the restart.
    """

    needs: ContainerdRequirements
    socket: str = SOCKET
    certs_directory: str = CERTS
    bundled: str = ""
    key = "configuration containerd"

    @property
    def watched(self) -> tuple[Path, ...]:
        return Path(CONFIG), Path(DROP_INS) / "*"

    async def diff(self, host: Host) -> tuple[str, ...]:
        planned = await self._plan(host)
        found = containerd_config.locations(host.root).socket, await containerd_config.certs_directory(host.root)
        if found != (self.socket, self.certs_directory):  # after an error, all resources are built again
            raise Unavailable(
                f"containerd's socket or registry directory has changed (now {' and '.join(found)})",
                "the agent applies the change automatically",
            )
        if not planned.changed and host.path(RESTART_DUE).exists():
            return (f"{UNIT}: was started with an older configuration",)
        return (*planned.differences, *(f"{path}: other users can access it" for path in planned.edits.exposed()))

    async def _plan(self, host: Host) -> ContainerdPlan:
        planned = containerd_plan.plan(host.root, self.needs, self.bundled or await host.containerd.version())
        return replace(planned, binary=shutil.which(host.path(LINKS / "containerd")) or "") if self.bundled else planned

    async def apply(self, host: Host) -> None:
        planned = await self._plan(host)
        exposed = planned.edits.exposed()
        for file in (local(host.root, path) for path in exposed):
            file.chmod(file.stat().st_mode & 0o700)
        if exposed and not planned.changed and not host.path(RESTART_DUE).exists():
            return
        await containerd_plan.validate(planned)
        files.write(host.path(RESTART_DUE), b"")
        for _, wanted in planned.changed:
            planned.edits.write(wanted.path, wanted.data)
        if self.bundled:
            forget_start(host, UNIT)
        else:
            await self._restart(host)
        files.remove(host.path(RESTART_DUE))

    async def _restart(self, host: Host) -> None:
        host.systemd.clear_cache()
        state = await host.systemd.show(UNIT)
        if state.needs_reload:
            await host.systemd.reload()
        if state.running:
            await host.systemd.restart(UNIT)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return RevertEdits("containerd"), RestoreFile(str(RESTART_DUE))


@dataclass(frozen=True)
class CrictlConfig(Resource):
    """The endpoint in crictl's configuration. An invalid file is left alone: the cluster does not need crictl."""

    endpoint: str
    key = "configuration crictl"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (Path(CRICTL_CONFIG),)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            found, wanted = YAML.parse(read(host.root, CRICTL_CONFIG) or b"", CRICTL_CONFIG), self._wanted(host)
        except InvalidInput:
            return ()
        return tuple(f"{CRICTL_CONFIG}: set {key[0]} to {wanted.get(key[0])}" for key in changed_keys(found, wanted))

    def _wanted(self, host: Host) -> Data:
        edits = Edits(host.root, "crictl", YAML)
        record = edits.records.get(CRICTL_CONFIG)
        wanted = edits.original_content(CRICTL_CONFIG)
        for name in ("runtime-endpoint", *(("image-endpoint",) if wanted.get("image-endpoint") else ())):
            if str(wanted.get(name)).replace("///var/run/", "///run/") != self.endpoint:
                wanted[name] = self.endpoint
        if (record.original if record else read(host.root, CRICTL_CONFIG)) is None:
            wanted.setdefault("timeout", 10)
        return wanted

    async def apply(self, host: Host) -> None:
        Edits(host.root, "crictl", YAML).write(CRICTL_CONFIG, self._wanted(host))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RevertEdits("crictl"),)
