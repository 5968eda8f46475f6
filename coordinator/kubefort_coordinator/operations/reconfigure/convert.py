"""The convert operation: change the run mode of components on a running cluster, one host at a time."""

from __future__ import annotations

import msgspec
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.names import PROXY, components_of
from kubefort.kubeadm.run_modes import control_plane_of
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.operation import ConvertArguments

from kubefort_coordinator.cluster import runtimes
from kubefort_coordinator.cluster.rollout_order import rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import run_modes, with_run_modes
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.reconfigure.convert_phases import Convert, RecordRunModes
from kubefort_coordinator.operations.reconfigure.kube_proxy_phases import ConvertProxy
from kubefort_coordinator.phases import change
from kubefort_coordinator.phases.objects import ApplyCoreComponents
from kubefort_coordinator.phases.shift_traffic import shift_traffic_phases

SERVING = frozenset({"etcd", "kube-apiserver"})
"""A host cannot serve API requests while one of these is stopped."""


ORDER = ("kube-apiserver", "etcd", "kube-controller-manager", "kube-scheduler")
"""The API server goes first: this gracefully closes connections that outlived the move of the virtual IP, so that no
request reaches an API server whose etcd member is down."""


def resolve(arguments: ConvertArguments, coordinator: Coordinator) -> ConvertArguments:
    """Expand the component "all", and choose the hosts and their order."""
    cluster = coordinator.records.require_bootstrapped_cluster().cluster
    named = (*(control_plane_of(cluster) if "all" in arguments.components else ()), *arguments.components)
    components = tuple(dict.fromkeys(name for name in named if name != "all"))
    whole = arguments.cluster_wide or not arguments.hosts
    hosts = rollout_order(coordinator, _hosts_running(components, coordinator) if whole else arguments.hosts)
    return msgspec.structs.replace(arguments, components=components, hosts=hosts, cluster_wide=whole)


def _hosts_running(components: tuple[str, ...], coordinator: Coordinator) -> list[str]:
    return [host.name for host in coordinator.hosts.members() if {*components} & {*components_of(host.role)}]


def satisfied(arguments: ConvertArguments, coordinator: Coordinator) -> bool:
    """Return whether the components already have the run mode and, if `cluster_wide`, new hosts would get it."""
    cluster = coordinator.records.require_cluster().cluster
    hosts = [run_modes(cluster, coordinator.records.require_host(name)) for name in arguments.hosts]
    modes = {each[name] for each in hosts for name in arguments.components if name in each}
    defaults = {cluster.component(name).run_mode for name in arguments.components if arguments.cluster_wide}
    return modes | defaults == {arguments.to}


def phases(arguments: ConvertArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    return (
        # An adopted DaemonSet lacks the affinity that keeps it off converted nodes.
        *((ApplyCoreComponents(),) if PROXY in arguments.components else ()),
        *(phase for host in arguments.hosts for phase in _host_phases(arguments, coordinator, host)),
        *((RecordRunModes(components=_ordered(arguments), to=arguments.to),) if arguments.cluster_wide else ()),
    )


def _host_phases(arguments: ConvertArguments, coordinator: Coordinator, host: str) -> tuple[Phase, ...]:
    """Return the phases for one host."""
    available = components_of(coordinator.records.require_host(host).role)
    chosen = [name for name in _ordered(arguments) if name in available]
    serving = tuple(name for name in chosen if name in SERVING)
    controllers = tuple(name for name in chosen if name not in (*SERVING, PROXY))
    return (
        *(shift_traffic_phases(coordinator, host) if serving else ()),
        *(Convert(host, together, arguments.to) for together in (serving, controllers) if together),
        *((ConvertProxy(host, to=arguments.to),) if PROXY in chosen else ()),
    )


def _ordered(arguments: ConvertArguments) -> tuple[str, ...]:
    return tuple(name for name in (*ORDER, PROXY) if name in arguments.components)


def check(arguments: ConvertArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if there is nothing to convert or the bundle lacks what the run mode needs."""
    known = components_of(CONTROL_PLANE)
    unknown = [name for name in arguments.components if name not in known]
    if unknown:
        raise InvalidInput(
            f"cannot convert {', '.join(unknown)}: the kubelet is always a systemd service and CoreDNS a Deployment",
            f"choose from {', '.join(known)}",
        )
    if not arguments.components or not arguments.hosts:
        raise InvalidInput("nothing to convert", "specify a component and a host")
    record = coordinator.records.require_bootstrapped_cluster()
    if "etcd" in arguments.components:
        coordinator.records.require_stacked_etcd()
    running = _hosts_running(arguments.components, coordinator)
    invalid = [name for name in arguments.hosts if name not in running]
    if invalid:
        raise Refused(
            f"{', '.join(invalid)}: not a host of this cluster that runs {', '.join(arguments.components)}",
            f"choose from {', '.join(running)}",
        )
    wanted = with_run_modes(record.cluster, dict.fromkeys(arguments.components, arguments.to))
    if problems := [str(each) for each in validate(wanted) if each.severity == "error"]:
        raise InvalidInput("; ".join(problems), "fix these settings first, or choose another run mode")
    coordinator.hosts.require_unpaused(*arguments.hosts)
    if arguments.to == "docker":
        runtimes.require_docker(coordinator, arguments.hosts)
    if arguments.to == "systemd":
        coordinator.bundles.require_binaries(record.cluster.kubernetes_version, arguments.components)


def title(arguments: ConvertArguments) -> str:
    where = "" if arguments.cluster_wide else f" on {', '.join(arguments.hosts)}"
    return f"Convert {', '.join(arguments.components)} to {arguments.to}{where}"


OPERATION_TYPE = OperationType(
    name="convert",
    arguments=ConvertArguments,
    title=title,
    hosts=lambda arguments: arguments.hosts,
    phases=phases,
    resolve=resolve,
    satisfied=satisfied,
    check=check,
    ended=change.ended,
)
