"""Undo steps: small documents that are saved to disk before a resource is first applied.

Each `run` restores the previous state and is safe to repeat.
"""

import contextlib
import json
import shutil
from pathlib import Path
from typing import Union

from kubefort.config import kubectl
from kubefort.disks import Disks
from kubefort.errors import KubefortError
from kubefort.firewall import firewalls, rules
from kubefort.model.hosts.spec import NodeSpec, decode_stored
from kubefort.system import file_status, files, log
from kubefort.system.paths import COORDINATOR, DATABASE, LOCAL_OPERATOR, OPERATOR_CONFIG, SPEC
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.resources import cleanup, containerd_data, static_pod_control
from kubefort_agent.core.resources.starts import RESTART_DUE, forget_start
from kubefort_agent.core.resources.undo_files import (
    RemoveDirectory,
    RemoveLine,
    RemoveLinks,
    RestoreFile,
    RestoreLink,
    RestoreLogin,
    RevertEdits,
    UndoStep,
)
from kubefort_agent.system import Host, kernel, logind, swap
from kubefort_agent.system.network import firewall, redirect
from kubefort_agent.system.runtimes import docker, installations
from kubefort_agent.system.runtimes.containerd_config import UNIT
from kubefort_agent.system.systemd import RUNNING

_COMMAND_NOT_FOUND = 127


class RestoreSysctl(UndoStep, frozen=True):
    name: str
    value: str

    async def run(self, host: Host) -> None:
        with contextlib.suppress(OSError):
            kernel.write_sysctl(self.name, self.value, host.root)


class RestoreSavedSysctl(UndoStep, frozen=True):
    """Gives a kernel parameter the value in the file `saved`. Without that file, the parameter was never set."""

    name: str
    saved: str

    async def run(self, host: Host) -> None:
        saved = host.path(self.saved)
        if not file_status.exists(saved):
            return
        value = saved.read_text()
        if kernel.read_sysctl(self.name, host.root) not in (None, value):
            try:
                kernel.write_sysctl(self.name, value, host.root)
            except OSError as error:  # some parameters can only be raised, such as kernel.kexec_load_disabled
                message = f"cannot set {self.name} back to {value}, so it keeps its value until the next boot: {error}"
                host.event("SysctlNotRestored", message, ())
        files.remove(saved)


class RemoveUnit(UndoStep, frozen=True):
    """Stops, disables and removes a unit that the agent wrote.

    Attributes:
        enabled: Whether a unit of the same name was enabled before.
        original: The unit file that the agent replaced, if any.
    """

    name: str
    enabled: bool = False
    original: RestoreFile | None = None

    async def run(self, host: Host) -> None:
        path = f"/etc/systemd/system/{self.name}"
        if file_status.exists(host.path(path)):
            await host.systemd.stop(self.name)
            await host.systemd.disable(self.name)
        restore_or_remove_file = self.original or RestoreFile(path)
        await restore_or_remove_file.run(host)
        await host.systemd.reload()
        if self.enabled and (await host.systemd.show(self.name)).exists:
            await host.systemd.enable(self.name)
        forget_start(host, self.name)


class RestoreUnit(UndoStep, frozen=True):
    """Disables and stops a unit from another package, unless it was enabled or running before."""

    name: str
    enabled: bool
    running: bool

    async def run(self, host: Host) -> None:
        if not self.enabled:
            await host.systemd.disable(self.name)
        if not self.running:
            await host.systemd.stop(self.name)
        forget_start(host, self.name)


class RemoveContainerdUnit(UndoStep, frozen=True):
    """Removes the unit of the bundle's containerd.

    If the host has its own containerd, that one's unit is left `enabled` and `running`. The daemon is then not stopped
    here, because Docker would stop with it. WipeCluster or ContainerdConfig restarts it with the host's binary.
    """

    original: RestoreFile | RestoreLink
    enabled: bool
    running: bool

    async def run(self, host: Host) -> None:
        name = Path(self.original.path).name
        host_has_containerd = installations.own_binary("containerd") is not None
        keeps_running = host_has_containerd and self.running
        if keeps_running:
            files.write(host.path(RESTART_DUE), b"")
        unit_file = host.path(self.original.path)  # `original.run` below restores or removes it
        if file_status.is_file(unit_file):
            if not keeps_running:
                await containerd_data.mark_namespaces(host)
                await host.systemd.stop(name)
            await host.systemd.disable(name)
        await self.original.run(host)
        await host.systemd.reload()
        if not installations.has_unit_file(name, host.root):  # the host has no unit of its own to take over
            await host.systemd.stop(name)
        elif self.enabled:
            await host.systemd.enable(name)
        forget_start(host, name)


class RemoveContainerdData(UndoStep, frozen=True):
    """Removes what the bundle's containerd stored. See kubefort_agent.core.resources.containerd_data.remove."""

    emptied: tuple[str, ...]
    created: tuple[str, ...]

    async def run(self, host: Host) -> None:
        await containerd_data.remove(host, self.emptied, self.created)


class RemoveCniPlugin(UndoStep, frozen=True):
    """Removes a CNI plugin if its SHA-256 is listed in the file `record`, and so nothing else has replaced it."""

    path: str
    record: str

    async def run(self, host: Host) -> None:
        path = host.path(self.path)
        record = host.path(self.record)
        if (
            file_status.exists(record)
            and file_status.is_file(path)
            and files.sha256(path) in record.read_text().split()
        ):
            files.remove(path)


class RemoveCoordinator(UndoStep, frozen=True):
    """Stops a coordinator replica and removes its keys and state, unless it is now the only one and has the database.

    The keys and snapshots of earlier clusters (retired-*) stay: no other coordinator has them.
    """

    unit: str

    async def run(self, host: Host) -> None:
        if file_status.exists(host.path(DATABASE)):
            return
        await host.systemd.stop(self.unit)
        # Check again, because the replica may have become the only coordinator while it was being stopped.
        if file_status.exists(host.path(DATABASE)):
            return
        Disks(host.root).forget("coordinator")
        _remove_shared_credentials(host)
        for entry in host.path(COORDINATOR).glob("*"):
            if entry.name.startswith("retired-"):
                continue
            with contextlib.suppress(OSError):
                if file_status.is_dir(entry):
                    shutil.rmtree(entry)
                else:
                    entry.unlink()
        with contextlib.suppress(OSError):
            host.path(COORDINATOR).rmdir()


def _remove_shared_credentials(host: Host) -> None:
    """Remove kfctl's copy of the key that root has on all coordinators, unless this host stays a member."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        if json.loads(host.path(SPEC).read_bytes())["stage"] == "node":
            return
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        shared_key = host.path(COORDINATOR / LOCAL_OPERATOR / "tls.key").read_text()
        kfctl_config = json.loads(host.path(OPERATOR_CONFIG).read_bytes())
        if kfctl_config["identity"]["key"] == shared_key:
            files.remove(host.path(OPERATOR_CONFIG))


class ReloadSystemd(UndoStep, frozen=True):
    async def run(self, host: Host) -> None:
        await host.systemd.reload()


class ReloadLogind(UndoStep, frozen=True):
    async def run(self, host: Host) -> None:
        await logind.reload()


class UnmaskUnit(UndoStep, frozen=True):
    """Unmasks a unit that the agent masked."""

    name: str

    async def run(self, host: Host) -> None:
        await host.systemd.unmask(self.name)


class RemoveImage(UndoStep, frozen=True):
    """Removes an image that the agent imported, and its archive."""

    ref: str
    archive: str = ""

    async def run(self, host: Host) -> None:
        if self.archive:
            host.path(self.archive).unlink(missing_ok=True)
        try:
            await host.containerd.remove_image(self.ref)
        except CommandFailed as error:
            if not await _is_containerd_gone(host, error):
                raise


class UnpinImage(UndoStep, frozen=True):
    """Leaves an image that the host had before the agent pinned it to the kubelet's garbage collection again."""

    ref: str

    async def run(self, host: Host) -> None:
        try:
            await host.containerd.unpin_image(self.ref)
        except CommandFailed as error:
            if not await _is_containerd_gone(host, error):
                raise


async def _is_containerd_gone(host: Host, error: CommandFailed) -> bool:
    """Return whether ctr has failed because there is no containerd, and so no image to undo."""
    if error.code == _COMMAND_NOT_FOUND:  # containerd was uninstalled, along with its images
        return True
    # The bundle's containerd may never have started.
    host_has_own_containerd = "containerd" in installations.installed(host.root).own
    return not host_has_own_containerd and (await host.systemd.show(UNIT)).active != "active"


class RemoveRoute(UndoStep, frozen=True):
    """Removes Kubefort's routes within `destination`."""

    destination: str

    async def run(self, host: Host) -> None:
        host.routes.remove(self.destination)


class RemoveMasquerade(UndoStep, frozen=True):
    async def run(self, host: Host) -> None:
        await firewall.remove()


class RemovePeerRedirect(UndoStep, frozen=True):
    async def run(self, host: Host) -> None:
        await redirect.remove()


class ClosePorts(UndoStep, frozen=True):
    """Removes Kubefort's firewall rules. A coordinator that still serves other hosts from here keeps its ports."""

    async def run(self, host: Host) -> None:
        spec_file = host.path(SPEC)
        spec = decode_stored(spec_file.read_bytes(), str(SPEC)) if file_status.exists(spec_file) else None
        if spec is not None and _has_other_hosts(host, spec) and file_status.exists(host.path(DATABASE)):
            await firewalls.apply(rules.for_coordinator(spec.node.address), host.root)
        else:
            await firewalls.remove(rules.COORDINATOR, host.root)
        await firewalls.remove(rules.HOST, host.root)


def _has_other_hosts(host: Host, spec: NodeSpec) -> bool:
    """Return whether the spec or the route table names any host besides this one."""
    return bool(spec.peers) or any(cidr not in spec.node.pod_cidrs for cidr in host.route_file.routes)


class ReloadUnit(UndoStep, frozen=True):
    """Makes a service of the host read its configuration again, if it is running."""

    name: str

    async def run(self, host: Host) -> None:
        if file_status.is_symlink(host.path(RUNNING / f"invocation:{self.name}")):
            await run("systemctl", "reload", self.name, check=False)


class SwapOn(UndoStep, frozen=True):
    """Restores the swap entries in fstab and the swap areas that were in use.

    `enabled` and `active` list the swap units that were in those states.
    """

    areas: tuple[str, ...]
    enabled: tuple[str, ...] = ()
    active: tuple[str, ...] = ()

    async def run(self, host: Host) -> None:
        await swap.restore(host.root, host.systemd, self.areas, self.enabled, self.active)


class StopStaticPod(UndoStep, frozen=True):
    """Removes a static pod's manifest and waits for the pod to stop. See StaticPod for `ports` and `data`."""

    name: str
    ports: tuple[int, ...] = ()
    data: str = ""

    async def run(self, host: Host) -> None:
        await static_pod_control.stop(host, self.name, self.ports, self.data)
        forget_start(host, f"{self.name}.yaml")


class RemoveContainer(UndoStep, frozen=True):
    """Removes a Docker container."""

    name: str

    async def run(self, host: Host) -> None:
        if await _docker_exists(host):
            await docker.remove(self.name)


class RemoveContainerdContainer(UndoStep, frozen=True):
    """Removes a container that the agent ran in containerd."""

    name: str

    async def run(self, host: Host) -> None:
        await host.containerd.remove_container(self.name)


class RemoveDockerImage(UndoStep, frozen=True):
    """Removes an image from Docker, and the file that records its import."""

    ref: str

    async def run(self, host: Host) -> None:
        if await _docker_exists(host):
            await docker.remove_image(self.ref)
        record = host.path(docker.RECORDS / self.ref.replace("/", "_"))
        if file_status.is_dir(record.parent):
            files.remove(record)


async def _docker_exists(host: Host) -> bool:
    """Return whether Docker is installed. If it is not, there is nothing to remove."""
    return (await host.systemd.show("docker.service")).exists


class RemoveKubectlEntries(UndoStep, frozen=True):
    """Removes the cluster from the users' kubeconfigs."""

    async def run(self, host: Host) -> None:
        await edit_kubectl_entries(host, "remove")
        shutil.rmtree(host.path(kubectl.DIRECTORY), ignore_errors=True)


async def edit_kubectl_entries(host: Host, action: kubectl.Action) -> None:
    """Change the cluster's entry in each user's kubeconfig. A user's broken file must not hold up the host."""
    directory = host.path(kubectl.DIRECTORY)
    for user in kubectl.users(directory):
        try:
            await kubectl.edit(directory, user, action)
        except KubefortError as error:
            log.get("undo").warning("skipping a kubeconfig", user=user, error=error.message)


class WipeCluster(UndoStep, frozen=True):
    """Removes what kubelet, etcd and pods leave: devices, chains, and directories that were unused before the join."""

    directories: tuple[str, ...]

    async def run(self, host: Host) -> None:
        await cleanup.wipe(host, self.directories)


Undo = Union[  # noqa: UP007 - msgspec needs the types at run time
    RestoreFile,
    RestoreLink,
    RestoreLogin,
    RevertEdits,
    RemoveLinks,
    RemoveDirectory,
    RemoveLine,
    RestoreSysctl,
    RestoreSavedSysctl,
    RemoveUnit,
    RestoreUnit,
    RemoveContainerdUnit,
    RemoveContainerdData,
    RemoveCniPlugin,
    RemoveCoordinator,
    ReloadSystemd,
    ReloadLogind,
    UnmaskUnit,
    RemoveImage,
    UnpinImage,
    RemoveContainerdContainer,
    RemoveRoute,
    RemoveMasquerade,
    RemovePeerRedirect,
    ClosePorts,
    ReloadUnit,
    SwapOn,
    StopStaticPod,
    RemoveContainer,
    RemoveDockerImage,
    RemoveKubectlEntries,
    WipeCluster,
]
"""The undo steps of the core. kubefort_agent.desired lists those of the features."""
