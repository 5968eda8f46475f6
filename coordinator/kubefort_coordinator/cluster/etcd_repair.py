"""What of etcd the coordinator mends by itself. Judged by what agents report; the phases ask etcd once more."""

from __future__ import annotations

from itertools import takewhile

from kubefort.model.crash_signatures import CrashSignature, explain
from kubefort.model.etcd_copies import LIMIT_REACHED
from kubefort.model.operation import DefragmentEtcdArguments, RebuildEtcdArguments
from kubefort.model.status import Condition

from kubefort_coordinator.clients.etcd.quorum import MemberHealth, remove_blocker
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.state.records import HostRecord

CONFIRM_S = 30.0
"""For so long a member's data must have been unusable: no restart and no slow disk looks like that."""
RETRY_INTERVAL_S = {"failed": 600.0, "succeeded": 3600.0}
"""After how an operation ended, when it may begin again by itself. Data that are damaged again within the hour lie on a
bad disk, and a database that is full again holds too much; what an operator aborted or paused stays so."""

REVISION_INTERVAL_S = 600.0
"""Between two looks at etcd's revision."""


def damage(coordinator: Coordinator, host: str) -> CrashSignature | None:
    """Why the data of a host's member cannot be used any more, by its own last words."""
    condition = _condition(coordinator, host)
    cause = explain("etcd", condition.log) if condition is not None and not condition.ok else None
    return cause if cause is not None and cause.unusable else None


def reported(coordinator: Coordinator) -> dict[str, MemberHealth]:
    """etcd's members by their hosts, as the agents see them: who is not connected does not count as healthy."""
    members = [host.name for host in _hosts(coordinator) if host.etcd is not None]
    conditions = {name: _condition(coordinator, name) for name in members}
    return {
        name: MemberHealth(index, name, started=True, healthy=condition is not None and condition.ok, learner=False)
        for index, (name, condition) in enumerate(conditions.items())
    }


def member_to_rebuild(coordinator: Coordinator) -> RebuildEtcdArguments | None:
    """The host whose member is lost, where nothing else goes on and the others can do without it; or that has none any
    more, because it was away while etcd was restored."""
    record = coordinator.records.cluster()
    if record is None or not record.bootstrapped:
        return None
    lost = []
    for host in _hosts(coordinator):
        no_data = host.etcd is None or damage(coordinator, host.name) is not None
        if coordinator.timers.elapsed("etcd-data-lost", host.name, active=no_data) >= CONFIRM_S:
            lost.append(host.name)
    views = reported(coordinator)
    if not lost or not views or _running(coordinator):
        return None
    ids = {name: view.id for name, view in views.items()}
    free = (name for name in lost if name not in ids or not remove_blocker((*views.values(),), ids[name]))
    name = next((name for name in free if _may_try(coordinator, name)), None)
    return RebuildEtcdArguments(name) if name is not None else None


async def needs_defragmentation(coordinator: Coordinator) -> DefragmentEtcdArguments | None:
    """Whether etcd takes no more data, because its database has reached its quota. Asked only where it is not well.

    Also while something else goes on: that may wait for a node that cannot tell etcd that it is Ready.
    """
    hosts = [host.name for host in _hosts(coordinator)]
    sick = [name for name in hosts if (condition := _condition(coordinator, name)) and not condition.ok]
    if not sick or not _rested(coordinator, "defragment-etcd"):
        return None
    async with coordinator.etcd() as etcd:
        return DefragmentEtcdArguments() if await etcd.full_members() else None


async def compare_revision(coordinator: Coordinator) -> None:
    """Tell where etcd knows less than it did: a majority has an older disk, or somebody restored a copy."""
    record, now = coordinator.records.cluster(), coordinator.clock()
    if record is None or not record.bootstrapped or 0 <= now - record.revision_time < REVISION_INTERVAL_S:
        return
    async with coordinator.etcd() as etcd:
        revision = await etcd.revision()
    if revision < record.revision:
        message = (
            f"etcd's data are older than they were: revision {revision}, and it was {record.revision}. An older disk "
            "or a copy was put back, and what was written since is gone. Where the newer disks are still there, stop "
            "the hosts and put these back; otherwise restart kubelet on every host, which remembers newer objects"
        )
        coordinator.events.record("", "EtcdRevisionRegressed", message, warning=True)
    coordinator.publisher.update_cluster(revision=revision, revision_time=now)


def _may_try(coordinator: Coordinator, host: str) -> bool:
    """Whether the host's agent would act now, it may keep another old copy, and the last rebuild is not too young."""
    session = coordinator.sessions.session(host)
    if session.status is not None and any(each.name == LIMIT_REACHED for each in session.status.warnings):
        return False
    there = session.connections > 0
    return there and not coordinator.hosts.is_paused(host) and _rested(coordinator, "rebuild-etcd", host)


def _rested(coordinator: Coordinator, kind: str, host: str = "") -> bool:
    """Whether the last operation of a kind (on a host) allows another one by now. What came before a restore was
    about another etcd."""
    newest_first = reversed(coordinator.records.operations())
    since = takewhile(lambda each: (each.state.kind, each.state.status) != ("etcd-restore", "succeeded"), newest_first)
    last = next((each.state for each in since if each.state.kind == kind and (not host or host in each.hosts)), None)
    return last is None or not 0 <= coordinator.clock() - last.ended < RETRY_INTERVAL_S.get(last.status, float("inf"))


def _running(coordinator: Coordinator) -> bool:
    return any(each.state.status == "running" for each in coordinator.records.operations())


def _hosts(coordinator: Coordinator) -> list[HostRecord]:
    return [host for host in coordinator.hosts.control_planes() if host.joined]


def _condition(coordinator: Coordinator, host: str) -> Condition | None:
    session = coordinator.sessions.session(host)
    return session.status.condition("etcd") if session.status is not None and session.connections else None
