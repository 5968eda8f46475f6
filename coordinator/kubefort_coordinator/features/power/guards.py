"""What must be true before a host's power is cut, and before a host counts as off."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.model.settings.power import PowerReading
from kubefort.system import reachability

from kubefort_coordinator.core.checks import etcd_members
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, quorum, without_quorum
from kubefort_coordinator.core.clients.kubernetes import out_of_service, volumes
from kubefort_coordinator.core.clients.kubernetes.drain import full_name
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.concurrency import Needs, Time
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.host_failure import witnesses
from kubefort_coordinator.features.power import switch

POWER = "node-power"
FENCE = "node-fence"
"""The kinds of operation that switch a host."""
NEEDS = Needs("power", exclusive=("host/power",), yields_to=None, waits=Time.SECONDS)
"""Any other operation may be waiting for one of these, so they conflict only with each other."""
IN_FLIGHT_S = 2.0
"""A report that arrives this soon after a host was switched off may have been sent before."""


def operation_on(coordinator: Coordinator, name: str) -> OperationRecord | None:
    """Return the running operation that switches or fences this host. There is at most one."""
    running = coordinator.records.running()
    return next((each for each in running if each.state.kind in (POWER, FENCE) and name in each.hosts), None)


def has_reported(coordinator: Coordinator, name: str, since: float) -> bool:
    """Return whether the host's agent was heard after a time. A connection outlasts a power cut, so it is no proof."""
    return coordinator.sessions.session(name).last_seen > since + IN_FLIGHT_S


def require_other_host(coordinator: Coordinator, host: HostRecord) -> None:
    """Raise Refused if this coordinator runs on the host. Nothing would confirm "off", or switch it on again."""
    if host.address == coordinator.records.settings().address:
        handover = (
            f"run `systemctl restart kubefort-coordinator` on {host.name} until `kfctl status` names another leader"
        )
        raise Refused(
            f"cannot power off {host.name}: it runs the coordinator, which could not finish the operation",
            handover if coordinator.store_kind == "etcd" else f"run `kfctl node reboot {host.name}`, or use its BMC",
        )


async def require_reading(
    coordinator: Coordinator, host: HostRecord, purpose: Literal["on", "off", "status"]
) -> PowerReading:
    """Read the BMC. Raises Refused if it could not switch the host. `power.switch` checks the identity again."""
    reading = await switch.read(coordinator, host)
    if reading.failure or not (reading.trusted or (purpose != "off" and reading.identity == "unknown")):
        what = "read the power state of" if purpose == "status" else f"power {purpose}"
        raise Refused(f"cannot {what} {host.name}: {reading.message}", switch.HINTS[reading.failure or "identity"])
    return reading


async def etcd_health(coordinator: Coordinator, host: HostRecord) -> tuple[dict[str, MemberHealth], bool]:
    """Return the health of the etcd members by host name, and whether the host's own member responds at all."""
    hosts = coordinator.hosts.control_planes("etcd")
    found = dict[str, MemberHealth]()
    responds = False
    if host.etcd is not None:
        async with coordinator.etcd() as etcd:
            with contextlib.suppress(KubefortError):  # there is no list without quorum
                members = await etcd_members.list_members(etcd, coordinator.records)
                names = {etcd_members.member_of(members, each): each.name for each in hosts}
                health = await etcd_members.member_health(etcd, members)
                found = {names.get(each, view.name): view for each, view in zip(members, health, strict=True)}
            if host.name in found and not without_quorum(list(found.values())):
                return found, found[host.name].healthy
            with contextlib.suppress(KubefortError):
                responds = bool(await etcd.status(f"https://{host_port(host.address, 2379)}"))
    return found, responds


def require_quorum_without(
    coordinator: Coordinator, host: HostRecord, health: dict[str, MemberHealth], responds: bool
) -> None:
    """Raise Refused if etcd needs the member on a host. One that is already dead takes nothing from quorum.

    Members that are about to be switched off or rebooted count as lost. Store `off_at` before the next await.
    """
    if host.etcd is None or not (responds or coordinator.sessions.session(host.name).connections):
        return
    planes = coordinator.hosts.control_planes("etcd")
    lost = {host.name, *(plane.name for plane in planes if plane.power.off_at or plane.reboot.request)}
    rest = [replace(view, healthy=view.healthy and name not in lost) for name, view in health.items()]
    if blocker := without_quorum(rest) if rest else "etcd did not list its members":
        raise Refused(
            f"cannot power off {host.name}: without it, {blocker}",
            "run `kfctl doctor` and repair the other etcd members first, or pass --force to accept an outage",
        )


async def transfer_leadership(coordinator: Coordinator, host: HostRecord, health: dict[str, MemberHealth]) -> None:
    """Spare etcd an election if the host's member leads. A failure does not keep the host on."""
    if host.name in health and health[host.name].healthy:
        with contextlib.suppress(KubefortError):
            async with coordinator.etcd() as etcd:
                if own := etcd_members.member_of(await etcd.members(), host):
                    await etcd_members.transfer_leadership(coordinator, etcd, own, list(health.values()))


def warnings(coordinator: Coordinator, host: HostRecord) -> Iterator[str]:
    """Yield what an operator should know before the power of a running host is cut."""
    if coordinator.sessions.session(host.name).connections:
        yield f"{host.name} loses power at once: it is not drained or shut down"
        members = len(coordinator.hosts.control_planes("etcd"))
        if host.etcd is not None and members - 1 == quorum(members):
            yield f"etcd has no fault tolerance while {host.name} is off"


async def not_off(coordinator: Coordinator, host: HostRecord, confirmed_at: float = 0.0) -> str:
    """Return why the host does not count as off right now, or "".

    Its BMC must say so, unless an operator did at `confirmed_at`. Neither is believed against a sign of life.
    """
    reading, responds = await asyncio.gather(switch.read(coordinator, host), reachability.is_reachable(host.address))
    if reading.state == "on" and reading.identity != "differs":
        return "its BMC reports that it is on"
    if responds:
        return f"{host.address} responds to connections"
    if not confirmed_at:
        return "" if reading.host_state == "off" else reading.message or "its BMC reports no power state"
    if coordinator.sessions.session(host.name).connections:
        return "its agent is connected"
    if (testimony := await witnesses.probe(coordinator, host)).life == "alive":
        return f"it responds to other hosts ({testimony})"
    return "its agent has reported since the confirmation" if has_reported(coordinator, host.name, confirmed_at) else ""


async def left_on_node(coordinator: Coordinator, name: str) -> str:
    """Return a pod or a volume that a fenced node must still lose, or "". Raises Unavailable."""
    kubernetes = coordinator.kubernetes()
    taint = out_of_service.taint_of(await kubernetes.get("Node", name) or {})
    going, staying = await out_of_service.pods(kubernetes, name, taint or out_of_service.TAINT)
    if going:
        return f"pod {full_name(going[0])}"
    attached = (await volumes.attached(kubernetes)).get(name, set())
    attached -= await volumes.bound_to(kubernetes, staying if attached else ())
    return f"the attachment of PersistentVolume {min(attached)}" if attached else ""


def still_fencing(name: str, why: str) -> Refused:
    """Return the refusal to power on a fenced host that could start its old pods."""
    return Refused(
        f"cannot power on {name}: it is being fenced, and {why}",
        f"run `kfctl node fence {name}` to finish, or pass --force to accept that a pod may run twice",
    )
