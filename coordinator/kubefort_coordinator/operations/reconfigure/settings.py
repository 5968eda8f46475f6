"""The configure operation: change settings on a running cluster. Hosts that restart a component take turns."""

from __future__ import annotations

import msgspec
from kubefort.config.components import address_problems
from kubefort.config.node_settings import change_errors, host_errors
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import BALANCERS, CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.cluster import SETTINGS, Cluster, HostKubelet
from kubefort.model.operation import ConfigureArguments, LabelArguments
from kubefort.model.removed_flags import unknown

from kubefort_coordinator.artifacts.flag_names import require_known_flags
from kubefort_coordinator.cluster import runtimes, stored_files
from kubefort_coordinator.cluster.rollout_order import rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import cluster_of, with_fields, with_run_modes, with_settings
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.node import labels
from kubefort_coordinator.operations.node.labels import LabelNode
from kubefort_coordinator.operations.reconfigure import convert, restart
from kubefort_coordinator.operations.reconfigure.load_balancer_phases import WaitForKubeProxy
from kubefort_coordinator.operations.reconfigure.settings_phases import (
    AddCertSANs,
    Reconfigure,
    RecordSettings,
    RemoveCoreComponents,
    RestartWithSettings,
    WriteFiles,
    restarted_by,
)
from kubefort_coordinator.phases import change
from kubefort_coordinator.phases.objects import ApplyCoreComponents, ApplyObjects
from kubefort_coordinator.util.text import format_names

ORDER = (*convert.ORDER, *BALANCERS, "kubelet")
ADDONS = frozenset({"kube-proxy", "coredns"})
"""Components that Kubernetes rolls out itself."""


def resolve(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Order all hosts. Hosts on which an earlier change stopped go first, because they may be unhealthy."""
    members = coordinator.hosts.members()
    unfinished = [host.name for host in members if host.settings or host.fields]
    hosts = rollout_order(coordinator, (host.name for host in members), first=unfinished)
    return msgspec.structs.replace(arguments, hosts=hosts)


def phases(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    arguments = msgspec.structs.replace(arguments, fields=_fields(arguments, "rollout"))  # `begin` records the others
    recorded = arguments.components or arguments.run_modes or arguments.fields
    record = RecordSettings(components=arguments.components, run_modes=arguments.run_modes, fields=arguments.fields)
    at_once = _without_restart(arguments, coordinator)
    rolled = [host for host in arguments.hosts if host not in at_once]
    only_files = arguments == ConfigureArguments(hosts=arguments.hosts, fields={"files": arguments.fields.get("files")})
    return (
        *(LabelNode(name, each) for name, each in arguments.nodes.items()),
        *((AddCertSANs(names=arguments.cert_sans),) if arguments.cert_sans else ()),
        *(phase for host in rolled for phase in _restarts(arguments, coordinator, host)),
        *((WriteFiles(hosts=tuple(at_once), fields=arguments.fields),) if at_once else ()),
        *((RemoveCoreComponents(fields=arguments.fields),) if arguments.fields.keys() & {"kube_proxy", "dns"} else ()),
        *((record,) if recorded else ()),
        *(() if only_files else (ApplyObjects(),)),  # no object describes the files
        *((ApplyCoreComponents(), WaitForKubeProxy()) if ADDONS & _affected(arguments) else ()),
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

    common, found = restarted(cluster), dict[str, None]()
    for name in arguments.hosts:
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
    return {*arguments.components, *files, *(name for field in arguments.fields for name in SETTINGS[field].restarts)}


def _restarts(arguments: ConfigureArguments, coordinator: Coordinator, host: str) -> tuple[Phase, ...]:
    running, requested_at = run_modes(coordinator.publisher.spec(host)), coordinator.records.require_cluster().restarts
    if arguments.fields or host in arguments.kubelets:
        return (
            *restart.traffic_shift_phases(coordinator, host, _affected(arguments)),
            Reconfigure(host, arguments.fields, arguments.components, arguments.kubelets.get(host)),
        )
    chosen = [name for name in ORDER if name in arguments.components and name in running]
    return (
        *restart.traffic_shift_phases(coordinator, host, chosen),
        *(RestartWithSettings(host, name, requested_at.get(name, ""), arguments.components[name]) for name in chosen),
    )


def _changed(arguments: ConfigureArguments, cluster: Cluster) -> Cluster:
    changed = with_run_modes(with_settings(cluster, arguments.components), arguments.run_modes)
    changed = with_fields(changed, arguments.fields)
    return msgspec.structs.replace(changed, cert_sans=(*cluster.cert_sans, *arguments.cert_sans))


def check(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput if the settings are invalid, and Refused if a host is paused."""
    record = coordinator.records.require_bootstrapped_cluster()
    for name, each in arguments.nodes.items():
        labels.check(LabelArguments(name, each), coordinator)
    coordinator.hosts.require_unpaused(*arguments.hosts)
    changed = _changed(arguments, record.cluster)
    planes = [host.address for host in coordinator.hosts.control_planes()]
    problems = [
        str(each) for each in (*validate(changed), *address_problems(changed, planes)) if each.severity == "error"
    ]
    for host in coordinator.hosts.members() if not problems else ():
        own = arguments.kubelets.get(host.name, host.kubelet)
        errors = host_errors(changed, host.role, own) if own != HostKubelet() else []
        errors = errors or [
            *change_errors(for_host(record.cluster, host.kubelet), for_host(changed, own), host.address)
        ]
        problems += [f"{host.name}: {each}" for each in errors] if not problems else []
    if problems:
        raise InvalidInput("; ".join(problems), "fix cluster.yaml and re-run the command")
    if "container_runtime" in arguments.fields:
        runtimes.require_source(coordinator, changed.container_runtime)
    if unsupported := unknown(changed, changed.kubernetes_version):
        raise InvalidInput(
            f"{changed.kubernetes_version} does not support {', '.join(unsupported)}", "remove it from cluster.yaml"
        )
    require_known_flags(msgspec.structs.replace(changed, components=arguments.components), coordinator.bundles)


def begin(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    stored_files.require(coordinator, with_fields(coordinator.records.require_cluster().cluster, arguments.fields))
    restart.request_restart(coordinator, *arguments.components)
    if fields := _fields(arguments, "at-once"):
        coordinator.publisher.update_cluster(cluster=with_fields(coordinator.records.require_cluster().cluster, fields))


def warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Warn about deletions. Only the operator knows what replaces kube-proxy or CoreDNS, and whether it works."""
    old = coordinator.records.require_cluster().cluster
    new = with_fields(old, arguments.fields)
    modes = {"kube-proxy": (proxy_mode(old), proxy_mode(new)), "CoreDNS": (old.dns, new.dns)}
    return tuple(
        f"{name} is deleted before any add-on is installed; install its replacement with an earlier `kfctl apply`"
        for name, (before, after) in modes.items()
        if before != after == "none"
    )


def title(arguments: ConfigureArguments) -> str:
    fields = (each.encode_name for each in msgspec.structs.fields(Cluster) if each.name in arguments.fields)
    what = [
        *dict.fromkeys((*arguments.components, *arguments.run_modes, *fields, *arguments.nodes, *arguments.kubelets))
    ]
    return f"Reconfigure {format_names(what, 20) or 'the API servers'}"


OPERATION_TYPE = OperationType(
    name="configure",
    arguments=ConfigureArguments,
    title=title,
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    resolve=resolve,
    check=check,
    begin=begin,
    warnings=warnings,
    ended=change.ended,
)
