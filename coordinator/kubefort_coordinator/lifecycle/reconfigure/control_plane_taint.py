"""Set or remove the taint that keeps workloads off the control-plane nodes."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import with_fields
from kubefort_coordinator.core.engine.phase import DONE, Outcome, Phase
from kubefort_coordinator.lifecycle.hosts.node_labels import workloads_change
from kubefort_coordinator.lifecycle.nodes import labels
from kubefort_coordinator.lifecycle.objects import writes


@dataclass(frozen=True)
class AdmitWorkloads(Phase):
    """Remove or set the control-plane taint of all control-plane nodes, as `fields` say. Running pods stay."""

    fields: Mapping[str, object] = field(default_factory=dict)
    name: ClassVar[str] = "admit-workloads"

    @property
    def title(self) -> str:
        verb = "Remove" if self.fields["control_plane_workloads"] else "Set"
        return f"{verb} the taint of the control-plane nodes"

    async def run(self, coordinator: Coordinator) -> Outcome:
        for host in coordinator.hosts.control_planes():
            coordinator.publisher.update_host(host.name, untainted=False)
        for write in taint_writes(coordinator, self.fields):
            await write.send(coordinator.kubernetes())
        return DONE


def taint_writes(coordinator: Coordinator, fields: Mapping[str, object]) -> list[writes.Write]:
    """Return one write for each control-plane node, which sets or removes its taint as `fields` say."""
    cluster = with_fields(coordinator.records.require_cluster().cluster, fields)
    control_planes = coordinator.hosts.control_planes()
    return [labels.node_write(host.name, workloads_change(cluster, host.taints)) for host in control_planes]
