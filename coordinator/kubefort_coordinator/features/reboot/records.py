"""What is stored about the reboots of a host."""

from typing import Literal

from kubefort.model.document import Document
from kubefort.model.hosts.spec import RebootSpec
from kubefort.model.hosts.status import NodeStatus
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.core.state.records.host_part import HostPart


class RebootState(Document, frozen=True):
    """The progress of a host's current or last reboot.

    Attributes:
        request: What the host is asked to do now. It is stored as HostRecord.reboot_request, for the spec.
        boot_id: The boot that is to end, or "" if no reboot has been decided.
        unresolved: The reasons for which the host still required a reboot right after its last one.
        ended: When the host was last done, in seconds since 1970.
    """

    step: Literal["pending", "updating", "updated", "rebooting", "rebooted", "done"] = "pending"
    request: RebootSpec | None = None
    boot_id: str = ""
    unresolved: tuple[str, ...] = ()
    ended: float = 0.0

    def is_unresolved(self, status: NodeStatus | None) -> bool:
        """Return whether the host requires a reboot, but only for reasons that its last reboot did not remove."""
        if status is None or not status.reboot_required:
            return False
        return all(reason in self.unresolved for reason in status.reboot_required)


REBOOT = HostPart("reboot", RebootState, RebootState(), lambda state, clamp: replace(state, ended=clamp(state.ended)))


def state_of(host: HostRecord) -> RebootState:
    return replace(REBOOT.of(host), request=host.reboot_request)


def save(coordinator: Coordinator, name: str, state: RebootState) -> None:
    """Store a host's state, and publish its request, in one write."""
    host = REBOOT.put(coordinator.records.require_host(name), replace(state, request=None))
    coordinator.publisher.update_host(name, parts=host.parts, reboot_request=state.request)
