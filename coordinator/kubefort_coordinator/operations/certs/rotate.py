"""The rotate operation: replace CAs, the service account key or the encryption-at-rest key without downtime.

There are three steps, each rolled out host by host: accept the new keys, use them, and drop the old keys.
"""

from __future__ import annotations

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import CONTROL_PLANE
from kubefort.model.keys import SECRETS, STEPS, KeyStep
from kubefort.model.operation import RotateArguments
from kubefort.model.versions import parse

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.cluster.rollout_order import in_journalled_order, rollout_order
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.desired.render import reaches
from kubefort_coordinator.engine.operation import OperationType
from kubefort_coordinator.engine.phase import Phase
from kubefort_coordinator.operations.certs.rotate_hosts import (
    ApplyKeyStep,
    ApplyKeyStepOnWorkers,
    CompleteRotation,
    FinishKeyStep,
    RecordKeyStep,
)
from kubefort_coordinator.operations.certs.rotate_workloads import (
    AwaitTokens,
    PublishCABundle,
    RenewTokens,
    RestartPods,
)
from kubefort_coordinator.operations.ha.force_sync import require_current_keys
from kubefort_coordinator.phases.objects import ApplyObjects
from kubefort_coordinator.phases.old_keys import DropOldCAs, ReencryptSecrets
from kubefort_coordinator.phases.shift_traffic import downtime_warning, shift_traffic_phases
from kubefort_coordinator.state.records import Rotation

PROJECTED_TOKENS = 21
"""The first minor version in which pods get tokens that expire."""


def phases(arguments: RotateArguments, coordinator: Coordinator) -> tuple[Phase, ...]:
    rotation = coordinator.records.require_cluster().rotation or _new(arguments, coordinator)
    steps = STEPS[STEPS.index(rotation.begun) + 1 : STEPS.index(arguments.until) + 1]
    return tuple(phase for step in steps for phase in _step(step, arguments, rotation, coordinator))


def _step(step: KeyStep, arguments: RotateArguments, rotation: Rotation, coordinator: Coordinator) -> tuple[Phase, ...]:
    hosts = in_journalled_order((host.name for host in coordinator.hosts.control_planes()), rotation.hosts)
    workers = tuple(host.name for host in coordinator.hosts.members() if host.role != CONTROL_PLANE)
    api = "kubernetes" in rotation.keys
    return (
        *(
            (AwaitTokens(seconds=arguments.token_refresh_s),)
            if step == "drop" and "service-account" in rotation.keys
            else ()
        ),
        *(phase for host in hosts for phase in (*shift_traffic_phases(coordinator, host), ApplyKeyStep(host, step))),
        *((ApplyKeyStepOnWorkers(step=step, hosts=workers),) if api and workers else ()),
        RecordKeyStep(step=step),
        *((ApplyObjects(), PublishCABundle()) if api else ()),
        *(_after(step, arguments, rotation)),
        CompleteRotation() if step == "drop" else FinishKeyStep(step=step),
    )


def _after(step: KeyStep, arguments: RotateArguments, rotation: Rotation) -> tuple[Phase, ...]:
    """Return the phases that update workloads and API objects once every host has completed the step."""
    if step == "accept":
        return (RestartPods(),) if "kubernetes" in rotation.keys and arguments.pods == "restart" else ()
    if step == "use":
        return (
            *((ReencryptSecrets(),) if "encryption" in rotation.keys else ()),
            *((RenewTokens(),) if "service-account" in rotation.keys else ()),
        )
    published = {"kubernetes", "front-proxy"} & {*rotation.keys}
    return (DropOldCAs(),) if published else ()


def _new(arguments: RotateArguments, coordinator: Coordinator) -> Rotation:
    planes = sorted(host.name for host in coordinator.hosts.control_planes())
    return Rotation(arguments.keys, rollout_order(coordinator, planes))


def check(arguments: RotateArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput or Refused if these keys cannot be rotated now."""
    record = coordinator.records.require_bootstrapped_cluster()
    require_current_keys(coordinator)
    if not arguments.keys or len({*arguments.keys}) != len(arguments.keys):
        raise InvalidInput("specify at least one key, and each key only once", f"choose from {', '.join(SECRETS)}")
    external = {*record.cluster.external_cas, *(("etcd",) if record.cluster.external_etcd else ())}
    if named := sorted(external.intersection(arguments.keys)):
        raise Refused(f"cannot rotate an external CA: {', '.join(named)}", "select other CAs with --ca")
    if "encryption" in arguments.keys and not record.cluster.encryption_at_rest:
        raise Refused(
            "cannot rotate the encryption key: Secrets are not encrypted at rest in this cluster",
            "check `encryptionAtRest` in cluster.yaml",
        )
    if "service-account" in arguments.keys and parse(record.cluster.kubernetes_version).minor < PROJECTED_TOKENS:
        raise Refused(
            f"cannot rotate the service account key: in {record.cluster.kubernetes_version}, pod tokens are never "
            "refreshed, so pods would lose API access",
            f"upgrade to v1.{PROJECTED_TOKENS} or newer first",
        )
    if record.upgrade is not None and not record.upgrade.done:
        raise Refused(f"the upgrade to {record.upgrade.new} is not finished", "run `kfctl upgrade status`")
    # A new worker decides itself how long its join takes, so it follows the rotation without being waited for.
    needed = (host for host in coordinator.records.hosts() if host.role == CONTROL_PLANE or host.adopted)
    joining = [host.name for host in needed if reaches(host, "prepared") and not host.joined]
    if joining:
        raise Refused(
            f"{', '.join(joining)} has not finished joining", "wait for the join, or remove the host with `kfctl reset`"
        )
    _check_step(arguments, record.rotation)


def _check_step(arguments: RotateArguments, rotation: Rotation | None) -> None:
    if rotation is None:
        return
    if {*rotation.keys} != {*arguments.keys}:
        raise Refused(f"the rotation of {', '.join(rotation.keys)} is not finished", "finish that rotation first")
    if STEPS.index(arguments.until) <= STEPS.index(rotation.finished):
        raise Refused(
            f"every host has already completed the {rotation.finished} step",
            "continue with --until use or --until drop",
        )


def begin(arguments: RotateArguments, coordinator: Coordinator) -> None:
    record = coordinator.records.require_cluster()
    if record.rotation is not None:
        coordinator.publisher.update_cluster(
            rotation=msgspec.structs.replace(record.rotation, begun=record.rotation.finished)
        )
        return
    for key in arguments.keys:
        coordinator.pki.ensure_key(key, record.key_versions.get(key, 1) + 1, record.cluster.key_algorithm)
    coordinator.publisher.update_cluster(rotation=_new(arguments, coordinator))


def warnings(arguments: RotateArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Return the warnings to show before the operator confirms."""
    found = downtime_warning(coordinator)
    if "kubernetes" in arguments.keys:
        found.append(
            "distributed kubeconfig files stop working; to avoid a gap, issue new ones with `kfctl kubeconfig` "
            "after --until accept, and again after --until use"
        )
    if "service-account" in arguments.keys and arguments.token_refresh_s < RotateArguments(()).token_refresh_s:
        found.append("pods with a token signed by the old key lose API access from `drop` until it is refreshed")
    return tuple(found)


OPERATION_TYPE = OperationType(
    name="rotate",
    arguments=RotateArguments,
    title=lambda arguments: f"Rotate keys: {', '.join(arguments.keys)}",
    hosts=lambda arguments: (),
    phases=phases,
    check=check,
    begin=begin,
    ended=vip.clear_preferences,
    warnings=warnings,
)
