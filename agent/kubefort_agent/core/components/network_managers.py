"""Keep NetworkManager and systemd-networkd away from the devices and routes of the pod network."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.model.network import tunnel
from kubefort.system import file_status
from kubefort.system.process import run

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.undo import ReloadUnit, Undo
from kubefort_agent.system import Host
from kubefort_agent.system.systemd import RUNNING

NETWORK_MANAGER = "NetworkManager.service"
NETWORKD = "systemd-networkd.service"

DEVICES = (
    "cni0",
    "veth????????",
    tunnel.DEVICE,
    "flannel*",
    "cali*",
    "vxlan.calico",
    "vxlan-v6.calico",
    "cilium_*",
    "lxc_health",
)
"""The devices of the routed network, flannel, Calico and Cilium. The bridge plugin appends eight digits to "veth"."""

_HEADER = "# Written by Kubefort, and removed in a reset.\n"
# A section of its own, because a second keyfile.unmanaged-devices would replace the owner's (NetworkManager.conf(5)).
_UNMANAGED = f"[device-kubefort]\nmatch-device={';'.join(f'interface-name:{name}' for name in DEVICES)}\nmanaged=0\n"
_UNMANAGED_LINKS = f"[Match]\nName={' '.join(DEVICES)}\n\n[Link]\nUnmanaged=yes\n"
# By default, systemd-networkd deletes the routes and rules that it did not create (networkd.conf(5)).
_FOREIGN_ROUTES = "[Network]\nManageForeignRoutes=no\nManageForeignRoutingPolicyRules=no\n"


@dataclass(frozen=True)
class ServiceFile(File):
    """A configuration file that is written only while `service` runs. With `reload`, the service then reads it."""

    service: str = ""
    reload: bool = False

    @property
    def _running_link(self) -> Path:
        """The symlink that systemd keeps for as long as the service runs."""
        return RUNNING / f"invocation:{self.service}"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path, self._running_link)

    async def diff(self, host: Host) -> tuple[str, ...]:
        if not file_status.is_symlink(host.path(self._running_link)):
            return ()
        return await super().diff(host)

    async def apply(self, host: Host) -> None:
        await super().apply(host)
        if self.reload:
            await run("systemctl", "reload", self.service, check=False)

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        steps = await super().undo(host)
        if self.reload:
            return (*steps, ReloadUnit(self.service))
        return steps


def network_managers() -> tuple[Resource, ...]:
    """Return the drop-ins. systemd-networkd is not restarted for them: that could interrupt the host's network."""
    return (
        _drop_in("/etc/NetworkManager/conf.d/kubefort.conf", _UNMANAGED, NETWORK_MANAGER, reload=True),
        _drop_in("/etc/systemd/networkd.conf.d/10-kubefort.conf", _FOREIGN_ROUTES, NETWORKD, reload=False),
        _drop_in("/etc/systemd/network/05-kubefort.network", _UNMANAGED_LINKS, NETWORKD, reload=False),
    )


def _drop_in(path: str, text: str, service: str, *, reload: bool) -> ServiceFile:
    return ServiceFile(Path(path), (_HEADER + text).encode(), service=service, reload=reload)
