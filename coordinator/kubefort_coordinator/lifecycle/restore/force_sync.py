"""The force-sync operation: make a diverged host match the coordinator state that was restored from a backup."""

from dataclasses import dataclass
from typing import ClassVar

import msgspec
from kubefort.errors import Refused
from kubefort.model.operations.operation import ForceSyncArguments
from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.operation import Admission, OperationType, Preview, Resumption
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase, Wait
from kubefort_coordinator.lifecycle.hosts.host_health import not_converged
from kubefort_coordinator.lifecycle.restore.learn_phases import LearnHosts, LearnKeys

_LEARNED = ("secrets", "rotating_keys", "key_versions", "vip_keys", "vip_send_key", "vip_auth", "etcd", "stage")
"""The fields of a spec that do not revert, because the coordinator learns them from the host first."""


@dataclass(frozen=True)
class ForceSync(Phase):
    """Make the coordinator state authoritative for the host, and wait until the host has converged."""

    name: ClassVar[str] = "force-sync"

    @property
    def title(self) -> str:
        return f"Force {self.host} to match the coordinator state"

    async def run(self, coordinator: Coordinator) -> Outcome:
        coordinator.terms.force_sync(self.host)
        wait = not_converged(coordinator, self.host)
        return Wait(wait) if wait else DONE


def check(arguments: ForceSyncArguments, coordinator: Coordinator) -> None:
    """Raise Refused if the host is unknown, is not connected or has not diverged, or the restore is unconfirmed."""
    coordinator.records.require_host(arguments.host)
    coordinator.records.require_confirmed()
    if not coordinator.terms.diverged_fields(arguments.host):
        raise Refused(
            f"{arguments.host} is not connected, or already matches the coordinator state",
            "run `kfctl doctor` to list the hosts that have diverged",
        )


def warnings(arguments: ForceSyncArguments, coordinator: Coordinator) -> tuple[str, ...]:
    """Name what the host loses. Values are left out, because settings can hold secrets."""
    host = arguments.host
    running_spec = coordinator.terms.newer_spec(host)
    diverged = coordinator.terms.diverged_fields(host)
    messages = []
    if running_spec is not None and "cluster" in diverged:
        settings = _reverted_settings(running_spec.cluster, coordinator.publisher.spec(host).cluster)
        if settings:
            messages.append(
                f"these settings on {host} revert to the backup, which restarts the components that use them: "
                f"{', '.join(settings)}; afterwards, run `kfctl apply` with your current cluster.yaml"
            )
    if "peers" in diverged or "routes" in diverged:
        messages.append(
            f"{host} loses its routes to the hosts that joined after the backup, unless you add them again first"
        )
    other_fields = [name for name in diverged if name not in ("cluster", "peers", "routes", *_LEARNED)]
    if other_fields:
        messages.append(f"these parts of the spec of {host} revert to the backup: {', '.join(other_fields)}")
    return tuple(messages)


def _reverted_settings(running: Cluster, published: Cluster) -> list[str]:
    """Return the names in cluster.yaml of the settings that differ."""
    names = []
    for field in msgspec.structs.fields(published):
        if field.name == "kubernetes_version":  # LearnHosts keeps the host's version
            continue
        if getattr(running, field.name) != getattr(published, field.name):
            names.append(field.encode_name)
    return names


OPERATION_TYPE: OperationType[ForceSyncArguments] = OperationType(
    name="force-sync",
    arguments=ForceSyncArguments,
    title=lambda arguments: f"Force-sync {arguments.host}",
    phases=lambda arguments, _: (LearnKeys(arguments.host), LearnHosts(arguments.host), ForceSync(arguments.host)),
    hosts=lambda arguments: (arguments.host,),
    admission=Admission(check=check),
    preview=Preview(warnings=warnings),
    resumption=Resumption(risk=lambda stopped, coordinator: "destructive"),
)
