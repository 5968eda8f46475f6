"""The configure operation: change settings on a running cluster. The hosts get them in a rollout."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, get_args

import msgspec
from kubefort.config import file_probe
from kubefort.config.components import address_problems
from kubefort.config.node_settings import change_errors, host_errors
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.network import bgp
from kubefort.model.operations.operation import ConfigureArguments, LabelArguments, Loss
from kubefort.model.settings import host_files
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostKubelet, RunMode
from kubefort.model.settings.removed_flags import unknown
from kubefort.model.settings.rollout_defaults import GateName
from kubefort.model.text import format_names

from kubefort_coordinator.core import rollout
from kubefort_coordinator.core.artifacts.flag_names import require_known_flags, try_flags
from kubefort_coordinator.core.checks import bgp_peers, etcd_members, host_health, runtimes
from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient
from kubefort_coordinator.core.clients.kubernetes.node_labels import workloads_change
from kubefort_coordinator.core.clients.kubernetes.objects.coredns import disruption_budget
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import cluster_of, with_fields, with_run_modes, with_settings
from kubefort_coordinator.core.engine import concurrency
from kubefort_coordinator.core.engine.operation import Admission, Lifecycle, OperationType, Preview, Replanning
from kubefort_coordinator.core.engine.phase import DONE, Done, Outcome, Phase, Wait
from kubefort_coordinator.core.operations import stored_files
from kubefort_coordinator.core.phases import objects, writes
from kubefort_coordinator.core.phases.change import ChangeHosts
from kubefort_coordinator.core.phases.kube_proxy import WaitForKubeProxy
from kubefort_coordinator.core.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.core.phases.restart import now
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.addons.records import ADDON_TABLE, ObjectRef
from kubefort_coordinator.features.nodes import labels
from kubefort_coordinator.features.nodes.labels import LabelNode
from kubefort_coordinator.features.reconfigure import convert, restart
from kubefort_coordinator.features.reconfigure.cert_sans import AddCertSANs, RemoveCertSANs
from kubefort_coordinator.features.reconfigure.convert import record_run_modes
from kubefort_coordinator.features.reconfigure.tunnel import HoldTunnel, ReleaseTunnel

ORDER = (*convert.ORDER, *BALANCERS, "kubelet")
ADDONS = frozenset({"kube-proxy", "coredns"})
"""Components that Kubernetes rolls out itself."""
SESSIONS_STABLE_S = 3.0
"""How long BGP sessions must stay established after a change. An agent's first report can be from before it."""


def resolve(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Order all hosts. Hosts on which an earlier change stopped go first, because they may be unhealthy.

    A return to the recorded settings has no health checks between hosts: the bad ones may still be doing damage.
    """
    members = coordinator.hosts.members()
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    unfinished = [host.name for host in members if host.settings or host.fields]
    new = with_fields(with_settings(cluster, arguments.components), arguments.fields)
    if unfinished and not arguments.kubelets and not restarted_by(cluster, new):
        gate = msgspec.structs.replace(arguments.gate, settle_s=0.0, ignored=get_args(GateName))
        arguments = msgspec.structs.replace(arguments, gate=gate)
    return rollout.resolve(arguments, coordinator, [host.name for host in members], first=unfinished)


def replan(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Follow joins and removals, and drop the labels and kubelet settings of the removed hosts."""
    members = {host.name for host in coordinator.hosts.members()}
    return msgspec.structs.replace(
        rollout.replan(arguments, coordinator),
        nodes={name: each for name, each in arguments.nodes.items() if name in members},
        kubelets={name: each for name, each in arguments.kubelets.items() if name in members},
    )


def phases(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    """Record the settings only after the last gate, so that the recorded ones are known to work."""
    arguments = msgspec.structs.replace(arguments, fields=_fields(arguments, "rollout"))  # `begin` records the others
    components = arguments.components
    modes = arguments.run_modes
    fields = arguments.fields
    record = RecordSettings(components=components, run_modes=modes, fields=fields, skipped=arguments.skipped)
    at_once = _without_restart(arguments, coordinator)
    proxy = WaitForKubeProxy(max_unavailable=arguments.max_unavailable)
    is_repair = _is_repair(coordinator)
    first = []
    changes_hosts = components or fields or arguments.kubelets or arguments.nodes or arguments.cert_sans
    if changes_hosts and _changes_configuration(arguments):
        first.append(writes.TryWrites(writes=partial(_required_writes, arguments, coordinator, is_repair=is_repair)))
    return (
        *first,
        *((CheckBgp(arguments=arguments),) if fields.get("bgp") else ()),
        *(LabelNode(name, each) for name, each in arguments.nodes.items()),
        *((AddCertSANs(names=arguments.cert_sans),) if arguments.cert_sans else ()),
        *((HoldTunnel(skipped=arguments.skipped, fields=fields),) if "bgp" in fields else ()),
        *_rollout(arguments, coordinator, [host for host in arguments.hosts if host not in at_once]),
        *((WriteFiles(hosts=tuple(at_once), fields=fields),) if at_once else ()),
        *((RemoveCoreComponents(fields=fields),) if fields.keys() & {"kube_proxy", "dns"} else ()),
        *((AdmitWorkloads(fields=fields),) if "control_plane_workloads" in fields else ()),
        *((record,) if components or modes or fields else ()),
        *((ReleaseTunnel(skipped=arguments.skipped),) if "bgp" in fields else ()),
        *((RemoveCertSANs(names=arguments.removed_sans),) if arguments.removed_sans else ()),
        *((ApplyObjects(is_repair=is_repair),) if _changes_configuration(arguments) else ()),
        *((ApplyCoreComponents(is_repair=is_repair), proxy) if ADDONS & _affected(arguments) else ()),
    )


def _changes_configuration(arguments: ConfigureArguments) -> bool:
    """Return whether kubeadm's ConfigMaps may change. None of them describes the files."""
    if arguments.components or arguments.run_modes or arguments.nodes or arguments.kubelets:
        return True
    return bool(arguments.cert_sans or arguments.removed_sans) or arguments.fields.keys() != {"files"}


def _is_repair(coordinator: Coordinator) -> bool:
    """Return whether an earlier change has stopped halfway, or a control-plane host is unhealthy."""
    if any(host.settings or host.fields for host in coordinator.hosts.members()):
        return True
    return any(host_health.health_blocker(coordinator, host.name) for host in coordinator.hosts.control_planes())


def _object_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the writes that follow from the settings, and that a repair can leave for later."""
    changed = _changed(arguments, coordinator.records.require_cluster().cluster)
    if not coordinator.bundles.has(changed.kubernetes_version) or not coordinator.hosts.control_planes():
        return []  # the objects cannot be built, which their phase reports
    wanted = []
    if _changes_configuration(arguments):
        wanted += objects.configuration(coordinator, changed)
    if ADDONS & _affected(arguments):
        wanted += objects.core_components(coordinator, changed)
    return writes.of_objects(wanted)


def _requested_writes(arguments: ConfigureArguments, coordinator: Coordinator) -> list[writes.Write]:
    """Return the writes that are themselves what the operator has asked for."""
    requested = [labels.node_write(name, change) for name, change in arguments.nodes.items()]
    requested += _deletions(coordinator, arguments.fields)
    if "control_plane_workloads" in arguments.fields:
        requested += _taint_writes(coordinator, arguments.fields)
    return requested


def _required_writes(arguments: ConfigureArguments, coordinator: Coordinator, *, is_repair: bool) -> list[writes.Write]:
    """Return the writes whose refusal keeps the operation from starting."""
    if is_repair:
        return []
    return _requested_writes(arguments, coordinator) + _object_writes(arguments, coordinator)


async def live_warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str]:
    arguments = msgspec.structs.replace(arguments, fields=_fields(arguments, "rollout"))
    requested, following = await asyncio.gather(
        writes.plan_warnings(coordinator, _requested_writes(arguments, coordinator)),
        writes.plan_warnings(coordinator, _object_writes(arguments, coordinator), is_repair=_is_repair(coordinator)),
    )
    return requested + following


def _rollout(arguments: ConfigureArguments, coordinator: Coordinator, hosts: list[str]) -> tuple[Phase, ...]:
    components = arguments.components
    fields = arguments.fields
    kubelets = arguments.kubelets
    requested_at = coordinator.records.require_cluster().restarts

    def step(batch: rollout.Batch) -> Iterator[Phase]:
        if fields or kubelets:
            yield Reconfigure(hosts=batch, fields=fields, components=components, kubelets=kubelets)
            return
        for name in (name for name in ORDER if name in components):
            if some := tuple(host for host in batch if name in run_modes(coordinator.publisher.spec(host))):
                yield RestartWithSettings("", name, requested_at.get(name, ""), components[name], hosts=some)

    def restarts_nothing(name: str) -> bool:
        host = coordinator.records.require_host(name)
        return kubelets.get(name, host.kubelet) == host.kubelet and not _restarts(coordinator, host, components, fields)

    def changes(name: str) -> bool:
        return bool(
            fields or name in kubelets or components.keys() & run_modes(coordinator.publisher.spec(name)).keys()
        )

    order = rollout.batches(arguments, coordinator, filter(changes, hosts))
    repairs = order and "etcd" in _affected(arguments) and len(coordinator.hosts.control_planes("etcd")) > 1
    return rollout.phases(
        arguments,
        coordinator,
        step,
        order=order,
        restarts=_affected(arguments),
        affects_pods=bool(kubelets),
        done=restarts_nothing,
        before=[RepairMembers(components=components, fields=fields)] if repairs else [],
    )


def _fields(arguments: ConfigureArguments, change: str) -> dict[str, object]:
    return {name: value for name, value in arguments.fields.items() if SETTINGS[name].change == change}


def _without_restart(arguments: ConfigureArguments, coordinator: Coordinator) -> dict[str, None]:
    """Return the hosts, in order, on which only files change that none of their components uses."""
    if arguments.fields.keys() != {"files"} or arguments.components:
        return {}
    cluster = coordinator.records.require_cluster().cluster

    def restarted(old: Cluster) -> set[str]:
        return restarted_by(old, with_fields(old, arguments.fields))

    common = restarted(cluster)
    found = dict[str, None]()
    for name in (name for name in arguments.hosts if name not in arguments.skipped):
        host = coordinator.records.require_host(name)
        names = common
        if host.settings or host.fields or host.kubelet != HostKubelet():
            names = common | restarted(for_host(cluster_of(cluster, host), host.kubelet))
        restarts = names and names & run_modes(coordinator.publisher.spec(name)).keys()
        if not restarts and host.attempt is None and name not in arguments.kubelets:
            found[name] = None
    return found


def _affected(arguments: ConfigureArguments) -> set[str]:
    """Return the components that may restart. It depends only on the arguments, so a resumed plan is the same."""
    files = CONTROL_PLANE_COMPONENTS if "files" in arguments.fields else ()
    speaker = (bgp.COMPONENT,) if "bgp" in arguments.fields else ()  # it reloads, but restarts the changed sessions
    return {
        *arguments.components,
        *files,
        *speaker,
        *(name for field in arguments.fields for name in SETTINGS[field].restarts),
    }


def _changed(arguments: ConfigureArguments, cluster: Cluster) -> Cluster:
    changed = with_run_modes(with_settings(cluster, arguments.components), arguments.run_modes)
    changed = with_fields(changed, arguments.fields)
    kept = (name for name in cluster.cert_sans if name not in arguments.removed_sans)
    return msgspec.structs.replace(changed, cert_sans=(*kept, *arguments.cert_sans))


def check(arguments: ConfigureArguments, coordinator: Coordinator, version: str = "") -> None:
    """Raise InvalidInput if the settings are invalid in `version` (default: now), and Refused if a host is paused."""
    record = coordinator.records.require_bootstrapped_cluster()
    for name, each in arguments.nodes.items():
        labels.check(LabelArguments(name, each), coordinator)
    rollout.check(arguments, coordinator)
    changed = _changed(arguments, record.cluster)
    changed = msgspec.structs.replace(changed, kubernetes_version=version or changed.kubernetes_version)
    planes = [host.address for host in coordinator.hosts.control_planes()]
    problems = [
        str(each) for each in (*validate(changed), *address_problems(changed, planes)) if each.severity == "error"
    ]
    for host in coordinator.hosts.members() if not problems else ():
        own = arguments.kubelets.get(host.name, host.kubelet)
        errors = host_errors(changed, host.role, own) if own != HostKubelet() else []
        errors = errors or list(
            change_errors(for_host(record.cluster, host.kubelet), for_host(changed, own), host.address)
        )
        problems += [f"{host.name}: {error}" for error in errors] if not problems else []
    if problems:
        raise InvalidInput("; ".join(problems), "fix cluster.yaml and re-run the command")
    if "bgp" in arguments.fields:
        bgp_peers.require(changed, coordinator.hosts.members(), arguments.nodes)
    if "container_runtime" in arguments.fields:
        runtimes.require_source(coordinator, changed.container_runtime)
    if unsupported := unknown(changed, changed.kubernetes_version):
        raise InvalidInput(
            f"{changed.kubernetes_version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml"
        )
    require_known_flags(msgspec.structs.replace(changed, components=arguments.components), coordinator.bundles)
    _try_files(coordinator, record.cluster, changed)


def _try_files(coordinator: Coordinator, old: Cluster, new: Cluster) -> None:
    """Raise Refused if a binary rejects a configuration file that changes. Other files must not block a repair."""
    stored = coordinator.pki.stored_file
    name = file_probe.SCHEDULER
    is_new = file_probe.of_scheduler(new, stored) not in ("", file_probe.of_scheduler(old, stored))
    changes = msgspec.structs.replace(
        new,
        components={name: new.component(name)} if is_new else {},
        kubelet={},
        kube_proxy=new.kube_proxy if new.kube_proxy != old.kube_proxy else {},
    )
    try_flags(changes, coordinator.bundles, new.kubernetes_version, stored)


def begin(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, with_fields(coordinator.records.require_cluster().cluster, arguments.fields))
    restart.request_restart(coordinator, *arguments.components)
    if fields := _fields(arguments, "at-once"):
        coordinator.publisher.update_cluster(cluster=with_fields(coordinator.records.require_cluster().cluster, fields))


def warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[str, ...]:
    rolls = arguments.components or arguments.kubelets or _fields(arguments, "rollout")
    return rollout.warnings(arguments, coordinator) if rolls else ()


def turned_off(old: Cluster, fields: Mapping[str, object]) -> list[str]:
    """Return those of ADDONS that these new values delete."""
    new = with_fields(old, fields)
    modes = {"kube-proxy": (proxy_mode(old), proxy_mode(new)), "coredns": (old.dns, new.dns)}
    return [name for name, (before, after) in modes.items() if before != after == "none"]


async def consequences(arguments: ConfigureArguments, coordinator: Coordinator) -> list[Loss]:
    """Return what the settings take away. Only the operator knows whether an add-on replaces kube-proxy or CoreDNS."""
    old = coordinator.records.require_cluster().cluster
    new = with_fields(old, arguments.fields)
    uses = {"kube-proxy": "reach Services", "coredns": "resolve names"}
    found = [
        Loss("service", f"{name} is deleted: pods cannot {uses[name]} unless a replacement runs")
        for name in turned_off(old, arguments.fields)
    ]
    if new.profile == "cis" != old.profile:
        message = (
            "profile: cis rejects new privileged pods outside kube-system, including replacements of running pods; "
            "label each namespace that needs them with pod-security.kubernetes.io/enforce=privileged"
        )
        found.append(Loss("service", message))
    if (kept := new.etcd_snapshots.retention) < old.etcd_snapshots.retention:
        found.append(Loss("data", f"etcd snapshots expire, except for the newest {kept} of each series"))
    if evicting := [
        name for name, each in arguments.nodes.items() if any(t.effect == "NoExecute" for t in each.taints)
    ]:
        found.append(Loss("service", f"a NoExecute taint deletes pods at once on {format_names(evicting)}"))
    return found


def title(arguments: ConfigureArguments) -> str:
    fields = (field.encode_name for field in msgspec.structs.fields(Cluster) if field.name in arguments.fields)
    what = list(
        dict.fromkeys((*arguments.components, *arguments.run_modes, *fields, *arguments.nodes, *arguments.kubelets))
    )
    return f"Reconfigure {format_names(what, 20) or 'the API servers'}"


OPERATION_TYPE: OperationType[ConfigureArguments] = OperationType(
    name="configure",
    arguments=ConfigureArguments,
    title=title,
    phases=phases,
    hosts=lambda arguments: arguments.hosts,
    needs=concurrency.ROLLING,
    admission=Admission(resolve=resolve, check=check),
    preview=Preview(warnings=warnings, live_warnings=live_warnings, consequences=consequences),
    lifecycle=Lifecycle(on_begin=begin, on_end=rollout.ended),
    replanning=Replanning(replan=replan, follows_joins=True),
)


@dataclass(frozen=True)
class CheckBgp(Phase):
    """Before any host gets new BGP settings, check that all can use them."""

    arguments: ConfigureArguments = field(kw_only=True)
    name: ClassVar[str] = "check-bgp"
    title: ClassVar[str] = "Check that the hosts can run BIRD"

    async def run(self, coordinator: Coordinator) -> Outcome:
        new = with_fields(coordinator.records.require_cluster().cluster, self.arguments.fields).bgp
        skipped = set(self.arguments.skipped)
        hosts = (host for host in coordinator.hosts.members() if host.name not in skipped)
        return Done(await bgp_peers.check_hosts(coordinator, new, hosts, self.arguments.nodes))


@dataclass(frozen=True)
class _ChangeSettings(ChangeHosts):
    exclusive: ClassVar[bool] = True

    def hint(self, coordinator: Coordinator) -> str:
        return "to change the settings, or to restore the previous ones, edit cluster.yaml and run `kfctl apply` again"


@dataclass(frozen=True)
class RestartWithSettings(_ChangeSettings):
    """Restart a component with new settings, unless it already has them. `requested_at` names the restart."""

    component: str = ""
    requested_at: str = ""
    settings: ComponentSettings = field(default_factory=ComponentSettings)
    name: ClassVar[str] = "restart"

    @property
    def title(self) -> str:
        return f"Restart {self.component} on {format_names(self.hosts)} with new settings"

    @property
    def change_id(self) -> str:
        return f"settings of {self.component}"

    @property
    def stops_etcd(self) -> bool:
        return self.component == "etcd"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        cluster = coordinator.records.require_cluster().cluster
        name = self.component
        own, wanted = (with_settings(cluster, each).component(name) for each in (host.settings, {name: self.settings}))
        if own == wanted:
            return {}
        return {
            "restarts": {**host.restarts, name: self.requested_at},
            "settings": {**host.settings, name: self.settings},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        return await host_health.stop_blocker(coordinator, host.name, self.component)

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        return await host_health.started_blocker(coordinator, name, self.component)


def restarted_by(old: Cluster, new: Cluster) -> set[str]:
    """Return the components that must restart on a host whose settings change from `old` to `new`."""
    names = {name for name in (*old.components, *new.components) if old.component(name) != new.component(name)}
    changed = (setting for name, setting in SETTINGS.items() if getattr(old, name) != getattr(new, name))
    names.update(name for setting in changed for name in setting.restarts)
    return names.union(
        *(host_files.users(each, file) for each in (old, new) for file in set(old.files) ^ set(new.files))
    )


def _restarts(
    coordinator: Coordinator,
    host: HostRecord,
    components: Mapping[str, ComponentSettings],
    fields: Mapping[str, object],
) -> list[str] | None:
    """Return the components that the host must restart for these settings, or None if it already has them."""
    old = cluster_of(coordinator.records.require_cluster().cluster, host)
    new = with_fields(with_settings(old, components), fields)
    if new.bgp != old.bgp and bgp.of_host(new.bgp, host) == bgp.of_host(old.bgp, host) and "bgp" not in host.fields:
        new = msgspec.structs.replace(new, bgp=old.bgp)  # only the peers of other hosts change
    running = run_modes(coordinator.publisher.spec(host.name))
    # etcd is last, because preparing it moves the leader.
    return sorted(restarted_by(old, new) & running.keys(), reverse=True) if new != old else None


@dataclass(frozen=True)
class Reconfigure(_ChangeSettings):
    """Give hosts new cluster fields and component settings, restart what they affect, and wait until they are healthy.

    They change together, because a flag can name a file that is added or removed by the same change. `kubelets`
    replaces the hosts' own kubelet settings.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    kubelets: Mapping[str, HostKubelet] = field(default_factory=dict)
    name: ClassVar[str] = "reconfigure"
    _established: dict[tuple[str, int], float] = field(default_factory=dict, init=False, compare=False, repr=False)

    @property
    def title(self) -> str:
        return f"Apply the new settings on {format_names(self.hosts)}"

    def changes(self, coordinator: Coordinator, host: HostRecord) -> HostChanges:
        restarted = _restarts(coordinator, host, self.components, self.fields)
        own = self.kubelets.get(host.name, host.kubelet)
        if restarted is None and own == host.kubelet:
            return {}
        return {
            "kubelet": own,
            "fields": {**host.fields, **self.fields},
            "settings": {**host.settings, **self.components},
            "restarts": {**host.restarts, **dict.fromkeys(restarted or (), now(coordinator))},
        }

    async def prepare(self, coordinator: Coordinator, host: HostRecord) -> str:
        for name in _restarts(coordinator, host, self.components, self.fields) or ():
            if blocker := await host_health.stop_blocker(coordinator, host.name, name):
                return blocker
        return ""

    async def health_blocker(self, coordinator: Coordinator, name: str) -> str:
        last = "etcd" if "etcd" in run_modes(coordinator.publisher.spec(name)) else "kubelet"
        return await host_health.started_blocker(coordinator, name, last) or self._sessions(coordinator, name)

    def _sessions(self, coordinator: Coordinator, name: str) -> str:
        """Wait for the BGP sessions of a host that got new BGP settings."""
        host = coordinator.records.require_host(name)
        spec = coordinator.publisher.spec(name)
        if "bgp" not in self.fields or "bgp" not in host.fields or not bgp.peers_of(spec.cluster.bgp, spec.node):
            return ""
        key = (name, coordinator.publisher.generation(name))
        now = coordinator.monotonic()
        if wait := bgp_peers.not_established(coordinator, name):
            self._established.pop(key, None)
            return wait
        is_stable = now - self._established.setdefault(key, now) >= SESSIONS_STABLE_S
        return "" if is_stable else f"the BGP sessions of {name} to stay established"


@dataclass(frozen=True)
class RepairMembers(Phase):
    """If etcd has no quorum, give its new settings to all members that keep exiting at once. Otherwise do nothing.

    One at a time, the first would wait for a quorum that needs the others. They keep their data, and are not reverted.
    The rollout then checks each host, and gives it the rest of the change.
    """

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "repair-members"
    title: ClassVar[str] = "Check for etcd members that need the new settings to start"

    async def run(self, coordinator: Coordinator) -> Outcome:
        if not _exited_without_quorum(coordinator):
            return DONE
        members = coordinator.hosts.control_planes("etcd")
        async with coordinator.etcd() as etcd:  # the reports may be out of date
            if any(await asyncio.gather(*(etcd_members.is_in_quorum(etcd, host) for host in members))):
                return DONE
        fields = {key: each for key, each in self.fields.items() if key == "files" or "etcd" in SETTINGS[key].restarts}
        # The flags of another component may depend on those fields.
        components = {name: each for name, each in self.components.items() if fields or name == "etcd"}
        change = Reconfigure(fields=fields, components=components)
        repaired = []
        with coordinator.publisher.transaction():
            for host in _exited_without_quorum(coordinator):
                if "etcd" in (_restarts(coordinator, host, components, fields) or ()):
                    coordinator.hosts.require_unpaused(host.name)
                    coordinator.publisher.update_host(host.name, **change.changes(coordinator, host))
                    repaired.append(host.name)
        return Done(f"etcd has no quorum: restarting {format_names(repaired)} at once") if repaired else DONE


def _exited_without_quorum(coordinator: Coordinator) -> list[HostRecord]:
    """Return the hosts whose etcd member keeps exiting, unless any connected host reports a healthy member."""
    members = coordinator.hosts.control_planes("etcd")
    reports = (coordinator.sessions.condition_of(host.name, "etcd") for host in members)
    if any(report and report.ok for report in reports):
        return []
    return [host for host in members if etcd_members.has_exited(coordinator, host.name)]


@dataclass(frozen=True)
class WriteFiles(Phase):
    """Give hosts new `files` all at once, and wait until they have written them. No component restarts."""

    hosts: tuple[str, ...] = ()
    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "write-files"
    _pending: list[str] = field(default_factory=list, init=False, compare=False, repr=False)

    @property
    def title(self) -> str:
        return f"Write the files on {self.hosts[0] if len(self.hosts) == 1 else f'{len(self.hosts)} hosts'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        pending = self._pending
        if not pending:
            with coordinator.publisher.transaction():
                for host in map(coordinator.records.require_host, self.hosts):
                    coordinator.publisher.update_host(host.name, fields={**host.fields, **self.fields})
            pending.extend(reversed(self.hosts))
        while pending:  # every status report runs this, so it must not look at all hosts
            if wait := host_health.not_converged(coordinator, pending[-1]):
                return Wait(wait)
            pending.pop()
        return DONE


@dataclass(frozen=True)
class RemoveCoreComponents(Phase):
    """Delete the add-ons that `fields` turn off. Run before they are recorded: afterwards an add-on is the operator's.

    The Corefile and the kube-dns Service stay, because a replacement may use them. So does an object that a listed
    add-on has taken over.
    """

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "remove-addons"
    title: ClassVar[str] = "Remove the add-ons that are turned off"

    async def run(self, coordinator: Coordinator) -> Outcome:
        return await writes.send(coordinator, _deletions(coordinator, self.fields), is_repair=False)


def _deletions(coordinator: Coordinator, fields: Mapping[str, object]) -> list[writes.Write]:
    deleted = turned_off(coordinator.records.require_cluster().cluster, fields)
    doomed = []
    if "kube-proxy" in deleted:
        doomed.append(ObjectRef("apps/v1", "DaemonSet", "kube-proxy", "kube-system"))
        doomed.append(ObjectRef("v1", "ConfigMap", "kube-proxy", "kube-system"))
    if "coredns" in deleted:
        budget = disruption_budget()
        doomed.append(ObjectRef(budget["apiVersion"], budget["kind"], budget["metadata"]["name"], "kube-system"))
        doomed.append(ObjectRef("apps/v1", "Deployment", "coredns", "kube-system"))
    taken = {ref.identity for addon in ADDON_TABLE.all(coordinator.records) for ref in addon.objects}
    deletions = []
    for ref in doomed:
        if ref.identity not in taken:
            deletions.append(writes.Write(writes.target_of(ref.kind, ref.name, ref.namespace), partial(_delete, ref)))
    return deletions


async def _delete(ref: ObjectRef, api: KubernetesClient) -> None:
    await api.delete(ref.kind, ref.name, ref.namespace, ref.api_version)


@dataclass(frozen=True)
class AdmitWorkloads(Phase):
    """Remove or set the control-plane taint of all control-plane nodes, as `fields` say. Running pods stay."""

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "admit-workloads"

    @property
    def title(self) -> str:
        return f"{'Remove' if self.fields['control_plane_workloads'] else 'Set'} the taint of the control-plane nodes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        for host in coordinator.hosts.control_planes():
            coordinator.publisher.update_host(host.name, untainted=False)
        for write in _taint_writes(coordinator, self.fields):
            await write.send(coordinator.kubernetes())
        return DONE


def _taint_writes(coordinator: Coordinator, fields: Mapping[str, object]) -> list[writes.Write]:
    cluster = with_fields(coordinator.records.require_cluster().cluster, fields)
    control_planes = coordinator.hosts.control_planes()
    return [labels.node_write(host.name, workloads_change(cluster, host.taints)) for host in control_planes]


@dataclass(frozen=True)
class RecordSettings(Phase):
    """Store the rolled-out settings as the cluster's settings, so that hosts that join later get them too.

    A `skipped` host that would need a restart keeps its old settings, until the next `kfctl apply`.
    """

    components: Mapping[str, ComponentSettings] = field(default_factory=dict)
    run_modes: Mapping[str, RunMode] = field(default_factory=dict)
    fields: Mapping[str, object] = field(default_factory=dict)
    skipped: tuple[str, ...] = ()
    name: ClassVar[str] = "record-settings"

    @property
    def title(self) -> str:
        return f"Record the settings of {', '.join(dict.fromkeys((*self.components, *self.run_modes, *self.fields)))}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        with coordinator.publisher.transaction():
            cluster = coordinator.records.require_cluster().cluster
            for host in coordinator.records.hosts():
                settings = {name: own for name, own in host.settings.items() if name not in self.components}
                fields = {name: own for name, own in host.fields.items() if name not in self.fields}
                if host.name in self.skipped and _restarts(coordinator, host, self.components, self.fields):
                    old = cluster_of(cluster, host)
                    settings |= {name: old.component(name) for name in self.components}
                    fields |= {name: json.loads(msgspec.json.encode(getattr(old, name))) for name in self.fields}
                coordinator.publisher.update_host(host.name, settings=settings, fields=fields)
            coordinator.publisher.update_cluster(
                cluster=with_fields(with_settings(cluster, self.components), self.fields)
            )
            record_run_modes(coordinator, self.run_modes)
        stored_files.prune(coordinator)
        return DONE
