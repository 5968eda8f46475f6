"""Kubefort's keys in the configuration files of containerd and crictl, which belong to the host's owner."""

import shutil
from dataclasses import dataclass, replace
from pathlib import Path

from kubefort.errors import InvalidInput, Unavailable
from kubefort.system import file_status, files

from kubefort_agent.core.resources import containerd_plan
from kubefort_agent.core.resources.base import WATCHED_INTERVAL_S, Resource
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
_CRICTL_TIMEOUT_S = 10


@dataclass(frozen=True)
class ContainerdConfig(Resource):
    """The keys that Kubernetes needs. A running containerd is restarted after a change, which does not stop pods.

    The version and the files are read at every check, because containerd may be installed or upgraded at any time.

    Attributes:
        socket, certs_directory: The values that the other resources were built with.
        bundled_version: The version of the bundle's containerd, or None if the host runs its own. The unit of the
            bundle's containerd is applied after this resource, and does the restart.
    """

    needs: ContainerdRequirements
    socket: str = SOCKET
    certs_directory: str = CERTS
    bundled_version: str | None = None
    key = "configuration containerd"
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def watched(self) -> tuple[Path, ...]:
        return Path(CONFIG), Path(DROP_INS) / "*"

    async def diff(self, host: Host) -> tuple[str, ...]:
        plan = await self._plan(host)
        certs_directory = await containerd_config.certs_directory(host.root)
        socket = containerd_config.locations(host.root).socket
        if socket != self.socket or certs_directory != self.certs_directory:
            # After an error, the agent builds all resources again, and so with the new values.
            raise Unavailable(
                f"containerd's socket or registry directory has changed (now {socket} and {certs_directory})",
                "the agent applies the change automatically",
            )
        if not plan.changed and file_status.exists(
            host.path(RESTART_DUE)
        ):  # the files are right, but the restart is still due
            return (f"{UNIT}: was started with an older configuration",)
        lines = list(plan.differences)
        lines += [f"{path}: other users can access it" for path in plan.edits.exposed()]
        return tuple(lines)

    async def _plan(self, host: Host) -> ContainerdPlan:
        if not self.bundled_version:
            return containerd_plan.plan(host.root, self.needs, await host.containerd.version())
        plan = containerd_plan.plan(host.root, self.needs, self.bundled_version)
        bundled_binary = shutil.which(host.path(LINKS / "containerd"))
        return replace(plan, binary=bundled_binary or "")

    async def apply(self, host: Host) -> None:
        plan = await self._plan(host)
        exposed_paths = plan.edits.exposed()
        for path in exposed_paths:
            file = local(host.root, path)
            file.chmod(file.stat().st_mode & 0o700)
        only_modes_differed = exposed_paths and not plan.changed and not file_status.exists(host.path(RESTART_DUE))
        if only_modes_differed:
            return
        await containerd_plan.validate(plan)
        # The marker is written first and removed last, so that a crash in between cannot lose the restart.
        files.write(host.path(RESTART_DUE), b"")
        for change in plan.changed:
            plan.edits.write(change.wanted.path, change.wanted.data)
        if self.bundled_version:
            forget_start(host, UNIT)  # makes the unit's resource restart containerd
        else:
            await self._restart_if_running(host)
        files.remove(host.path(RESTART_DUE))

    async def _restart_if_running(self, host: Host) -> None:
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
    check_interval_s = WATCHED_INTERVAL_S

    @property
    def watched(self) -> tuple[Path, ...]:
        return (Path(CRICTL_CONFIG),)

    async def diff(self, host: Host) -> tuple[str, ...]:
        try:
            current = YAML.parse(read(host.root, CRICTL_CONFIG) or b"", CRICTL_CONFIG)
            wanted = self._wanted(host)
        except InvalidInput:
            return ()
        top_level_keys = [key_path[0] for key_path in changed_keys(current, wanted)]
        return tuple(f"{CRICTL_CONFIG}: set {key} to {wanted.get(key)}" for key in top_level_keys)

    def _wanted(self, host: Host) -> Data:
        """Return the owner's settings with the endpoints corrected. A new file also gets a timeout."""
        edits = Edits(host.root, "crictl", YAML)
        record = edits.records.get(CRICTL_CONFIG)
        wanted = edits.original_content(CRICTL_CONFIG)
        endpoint_keys = ["runtime-endpoint"]
        if wanted.get("image-endpoint"):
            endpoint_keys.append("image-endpoint")
        for key in endpoint_keys:
            # /var/run is a link to /run, so both spellings name the same socket.
            owners_endpoint = str(wanted.get(key)).replace("///var/run/", "///run/")
            if owners_endpoint != self.endpoint:
                wanted[key] = self.endpoint
        owners_file = record.original if record else read(host.root, CRICTL_CONFIG)
        if owners_file is None:
            wanted.setdefault("timeout", _CRICTL_TIMEOUT_S)
        return wanted

    async def apply(self, host: Host) -> None:
        Edits(host.root, "crictl", YAML).write(CRICTL_CONFIG, self._wanted(host))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RevertEdits("crictl"),)
