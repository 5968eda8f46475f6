"""What must be true before a host's power is cut, and before a host counts as off."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Literal, NamedTuple

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.addresses import host_port
from kubefort.model.settings.power import PowerReading
from kubefort.system import reachability

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.clients.etcd.quorum import MemberHealth, quorum, without_quorum
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.concurrency import Needs, Time
from kubefort_coordinator.core.state.records.documents import HostRecord, OperationRecord
from kubefort_coordinator.features.power import switch
from kubefort_coordinator.features.power.records import POWER_RECORD
from kubefort_coordinator.lifecycle.hosts import etcd_members, witnesses
from kubefort_coordinator.lifecycle.workloads import out_of_service, volumes
from kubefort_coordinator.lifecycle.workloads.eviction import full_name

POWER = "node-power"
FENCE = "node-fence"
"""The kinds of operation that switch a host."""
NEEDS = Needs("power", exclusive=("host/power",), yields_to=None, waits=Time.SECONDS)
"""Any other operation may be waiting for one of these, so they conflict only with each other."""
ETCD_CLIENT_PORT = 2379
IN_FLIGHT_S = 2.0
"""A report that arrives this soon after a host was switched off may have been sent before."""


def operation_on(coordinator: Coordinator, name: str) -> OperationRecord | None:
    """Return the running operation that switches or fences this host. There is at most one."""
    for operation in coordinator.records.running():
        if operation.state.kind in (POWER, FENCE) and name in operation.hosts:
            return operation
    return None


def has_reported(coordinator: Coordinator, name: str, since: float) -> bool:
    """Return whether the host's agent was heard after a time. A connection outlasts a power cut, so it is no proof."""
    return coordinator.sessions.session(name).last_seen > since + IN_FLIGHT_S


def require_other_host(coordinator: Coordinator, host: HostRecord) -> None:
    """Raise Refused if this coordinator runs on the host. Nothing would confirm "off", or switch it on again."""
    if host.address != coordinator.records.settings().address:
        return
    if coordinator.store_kind == "etcd":
        hint = f"run `systemctl restart kubefort-coordinator` on {host.name} until `kfctl status` names another leader"
    else:
        hint = f"run `kfctl node reboot {host.name}`, or use its BMC"
    raise Refused(f"cannot power off {host.name}: it runs the coordinator, which could not finish the operation", hint)


async def require_reading(
    coordinator: Coordinator, host: HostRecord, purpose: Literal["on", "off", "status"]
) -> PowerReading:
    """Read the BMC. Raises Refused if it could not switch the host. `power.switch` checks the identity again."""
    reading = await switch.read(coordinator, host)
    # Only cutting the power requires proof that the BMC belongs to this host.
    is_identity_acceptable = reading.trusted or (purpose != "off" and reading.identity == "unknown")
    if reading.failure or not is_identity_acceptable:
        verb = "read the power state of" if purpose == "status" else f"power {purpose}"
        raise Refused(f"cannot {verb} {host.name}: {reading.message}", switch.HINTS[reading.failure or "identity"])
    return reading


class EtcdBeforePowerOff(NamedTuple):
    """The state of etcd before a host is switched off.

    Attributes:
        members: The health of the members by host name. Empty if etcd did not list them, or the host has no member.
        host_responds: Whether the member on that host responds at all.
    """

    members: dict[str, MemberHealth]
    host_responds: bool


async def etcd_health(coordinator: Coordinator, host: HostRecord) -> EtcdBeforePowerOff:
    """Ask etcd for the health of its members, if the host has one of them."""
    if host.etcd is None:
        return EtcdBeforePowerOff({}, host_responds=False)
    etcd_hosts = coordinator.hosts.control_planes("etcd")
    async with coordinator.etcd() as etcd:
        members = await _member_health_by_host(coordinator, etcd, etcd_hosts)
        if host.name in members and not without_quorum(list(members.values())):
            return EtcdBeforePowerOff(members, host_responds=members[host.name].healthy)

        # Without a quorum no member is healthy, so ask the host's member directly whether it runs.
        host_responds = False
        with contextlib.suppress(KubefortError):
            host_responds = bool(await etcd.status(f"https://{host_port(host.address, ETCD_CLIENT_PORT)}"))
        return EtcdBeforePowerOff(members, host_responds)


async def _member_health_by_host(
    coordinator: Coordinator, etcd: EtcdClient, hosts: list[HostRecord]
) -> dict[str, MemberHealth]:
    """Return the health of each member, by the name of its host if it has one. Without a quorum, there is no list."""
    try:
        members = await etcd_members.list_members(etcd, coordinator.records)
        health = await etcd_members.member_health(etcd, members)
    except KubefortError:
        return {}
    host_names = {etcd_members.member_of(members, host): host.name for host in hosts}
    by_host = {}
    for member, member_health in zip(members, health, strict=True):
        by_host[host_names.get(member, member_health.name)] = member_health
    return by_host


def require_quorum_without(coordinator: Coordinator, host: HostRecord, etcd: EtcdBeforePowerOff) -> None:
    """Raise Refused if etcd needs the member on a host. One that is already dead takes nothing from quorum.

    Members that are about to be switched off or rebooted count as lost. So that this holds for the host itself, the
    caller must store its `off_at` before the next await.
    """
    is_running = etcd.host_responds or coordinator.sessions.session(host.name).connections > 0
    if host.etcd is None or not is_running:
        return

    lost = {host.name}
    for member_host in coordinator.hosts.control_planes("etcd"):
        if POWER_RECORD.of(member_host).off_at or member_host.reboot_request:
            lost.add(member_host.name)
    health_afterwards = [
        replace(health, healthy=False) if name in lost else health for name, health in etcd.members.items()
    ]

    blocker = without_quorum(health_afterwards) if health_afterwards else "etcd did not list its members"
    if blocker:
        raise Refused(
            f"cannot power off {host.name}: without it, {blocker}",
            "run `kfctl doctor` and repair the other etcd members first, or pass --force to accept an outage",
        )


async def transfer_leadership(coordinator: Coordinator, host: HostRecord, health: dict[str, MemberHealth]) -> None:
    """Spare etcd an election if the host's member leads. A failure does not keep the host on."""
    if host.name in health and health[host.name].healthy:
        with contextlib.suppress(KubefortError):
            async with coordinator.etcd() as etcd:
                if member := etcd_members.member_of(await etcd.members(), host):
                    await etcd_members.transfer_leadership(coordinator, etcd, member, list(health.values()))


def warnings(coordinator: Coordinator, host: HostRecord) -> Iterator[str]:
    """Yield what an operator should know before the power of a running host is cut."""
    if coordinator.sessions.session(host.name).connections:
        yield f"{host.name} loses power at once: it is not drained or shut down"
        members = len(coordinator.hosts.control_planes("etcd"))
        if host.etcd is not None and members - 1 == quorum(members):
            yield f"etcd has no fault tolerance while {host.name} is off"


async def not_off(coordinator: Coordinator, host: HostRecord, confirmed_at: float | None = None) -> str | None:
    """Return why the host does not count as off right now, or None if it does.

    Its BMC must say so, unless an operator did at `confirmed_at`. Neither is believed against a sign of life.
    """
    reading, responds = await asyncio.gather(switch.read(coordinator, host), reachability.is_reachable(host.address))
    if reading.state == "on" and reading.identity != "differs":
        return "its BMC reports that it is on"
    if responds:
        return f"{host.address} responds to connections"
    if confirmed_at is None:
        if reading.host_state == "off":
            return None
        return reading.message or "its BMC reports no power state"

    # No BMC backs the operator's word, so look for further signs of life.
    if coordinator.sessions.session(host.name).connections:
        return "its agent is connected"
    testimony = await witnesses.probe(coordinator, host)
    if testimony.life == "alive":
        return f"it responds to other hosts ({testimony})"
    if has_reported(coordinator, host.name, confirmed_at):
        return "its agent has reported since the confirmation"
    return None


async def left_on_node(coordinator: Coordinator, name: str) -> str | None:
    """Describe a pod or a volume that a fenced node must still lose, or return None. Raises Unavailable."""
    kubernetes = coordinator.kubernetes()
    node = await kubernetes.get("Node", name) or {}
    taint = out_of_service.taint_of(node) or out_of_service.TAINT
    pods_to_delete, tolerating_pods = await out_of_service.pods(kubernetes, name, taint)
    if pods_to_delete:
        return f"pod {full_name(pods_to_delete[0])}"

    attached_by_node = await volumes.attached(kubernetes)
    attached = attached_by_node.get(name, set())
    if attached:
        # The volumes of the pods that tolerate the taint stay attached.
        attached -= await volumes.bound_to(kubernetes, tolerating_pods)
    if attached:
        return f"the attachment of PersistentVolume {min(attached)}"
    return None


def still_fencing(name: str, why: str) -> Refused:
    """Return the refusal to power on a fenced host that could start its old pods."""
    return Refused(
        f"cannot power on {name}: it is being fenced, and {why}",
        f"run `kfctl node fence {name}` to finish, or pass --force to accept that a pod may run twice",
    )
