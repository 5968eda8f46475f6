"""The adopt operation: take over a kubeadm cluster, keeping its CAs, etcd data and running pods."""

from __future__ import annotations

from collections.abc import Sequence

from kubefort.errors import InvalidInput, Refused
from kubefort.model.operation import AdoptArguments
from kubefort.model.spec import Artifact
from kubefort.system.paths import PKI

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.lifecycle import bootstrap
from kubefort_coordinator.operations.lifecycle.adopt_kubelet import KeepKubeletSettings
from kubefort_coordinator.operations.lifecycle.adopt_phases import CompareHosts, MarkAdopted, TakeOver
from kubefort_coordinator.phases.hosts import Preflight, WaitForHosts
from kubefort_coordinator.phases.nodes import CompleteBootstrap
from kubefort_coordinator.phases.snapshots import SaveSnapshot


def phases(arguments: AdoptArguments, _: Coordinator) -> tuple[Phase, ...]:
    hosts = tuple(each.name for each in bootstrap.entries(arguments))
    return (
        WaitForHosts(hosts=hosts),
        MarkAdopted(hosts=hosts),
        KeepKubeletSettings(hosts=hosts, common=arguments.kubelet),
        Preflight(hosts=hosts),
        CompareHosts(hosts=hosts),
        *(
            (SaveSnapshot(snapshot="before-adoption"), *map(TakeOver, hosts), CompleteBootstrap())
            if arguments.proceed
            else ()
        ),
    )


def check(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if the settings are invalid or differ from those of hosts already adopted."""
    record, hosts = coordinator.records.cluster(), coordinator.records.hosts()
    taken = [host for host in hosts if reaches(host, "prepared") and not coordinator.hosts.is_paused(host.name)]
    if record is not None and (record.bootstrapped or not all(host.adopted for host in taken)):
        raise Refused("this coordinator already manages a cluster", "run `kfctl status` to see it")
    if record is not None and taken and record.cluster != arguments.cluster:
        raise Refused(
            f"{', '.join(host.name for host in taken)}: already adopted with different settings",
            "run `kfctl operation resume` to finish the adoption, then change the settings with `kfctl apply`",
        )
    bootstrap.check_settings(arguments, coordinator, new=False)
    coordinator.bundles.restore_tool(arguments.cluster.kubernetes_version)
    require_same_images(arguments, coordinator.bundles.artifacts(arguments.cluster.kubernetes_version))


def require_same_images(arguments: AdoptArguments, artifacts: Sequence[Artifact]) -> None:
    """Raise Refused if the bundle would change the version of a component."""
    bundled = {each.name: each.ref.partition("@")[0].rpartition(":")[2] for each in artifacts if each.kind == "image"}
    different = [(name, tag, bundled[name]) for name, tag in arguments.images if bundled.get(name, tag) != tag]
    for name, tag, other in different:
        if name == "etcd" and tag.lstrip("v").split(".")[:2] != other.lstrip("v").split(".")[:2]:
            raise Refused(
                f"the cluster runs etcd {tag}, but the bundle has {other}",
                "nothing was changed; use kubeadm to move the cluster to a version whose default etcd it runs",
            )
    if different and not {"all", "images"} & {name.lower() for name in arguments.ignored_checks}:
        raise Refused(
            "; ".join(f"the cluster runs {name} {tag}, but the bundle has {other}" for name, tag, other in different),
            "nothing was changed; to switch to the bundle's images, add --ignore-preflight-errors=Images",
        )


def begin(arguments: AdoptArguments, coordinator: Coordinator) -> None:
    try:
        coordinator.pki.import_secret("pki/sa.key", (PKI / "sa.key").read_text())
    except OSError as error:
        raise InvalidInput(
            f"cannot read {error.filename}: {error.strerror}", "run `kfctl adopt` on a control-plane host"
        ) from error
    bootstrap.begin(arguments, coordinator)


OPERATION_TYPE = OperationType(
    name="adopt",
    arguments=AdoptArguments,
    title=lambda arguments: f"{'Adopt' if arguments.proceed else 'Plan the adoption of'} {arguments.cluster.name}",
    hosts=bootstrap.OPERATION_TYPE.hosts,
    phases=phases,
    check=check,
    begin=begin,
)
