"""What notifications add to the core."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.reports.overview import Overview
from msgspec.structs import replace

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Outcome, Phase, wait_for_all
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.features.notifications import outboxes
from kubefort_coordinator.features.notifications.controllers import Heartbeat, HeartbeatResult, Notify
from kubefort_coordinator.features.notifications.no_quorum import NoQuorum
from kubefort_coordinator.features.notifications.records import OUTBOX_TABLE


@dataclass(frozen=True)
class AwaitTestMessages(Phase):
    """Wait until each new destination has accepted the test message that the controller sends."""

    name: ClassVar[str] = "test-destinations"
    title: ClassVar[str] = "Send a test message to each new destination"

    async def run(self, coordinator: Coordinator) -> Outcome:
        outboxes.follow_settings(coordinator, coordinator.records.require_cluster().cluster)
        untested = [outbox for outbox in OUTBOX_TABLE.all(coordinator.records) if not outbox.is_tested]
        if untested and all(outbox.error for outbox in untested):
            raise KubefortError(
                "; ".join(f"cannot send a test message to {outbox.destination}: {outbox.error}" for outbox in untested),
                "all settings are in force; correct the URL and apply the file again, or else repair the destination",
            )
        return wait_for_all([f"{outbox.destination} to accept it" for outbox in untested if not outbox.error])


class Notifications(Feature):
    controllers = (Notify, Heartbeat)
    outage_tasks = (NoQuorum,)

    def phases(self, coordinator: Coordinator, point: hooks.Point) -> Iterable[Phase]:
        if isinstance(point, hooks.AfterSettings) and "notifications" in point.fields:
            return (AwaitTestMessages(),)
        return ()

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        if overview.cluster is None:
            return overview
        settings = overview.cluster.notifications
        problems = []
        for destination in settings.destinations:
            outbox = OUTBOX_TABLE.get(coordinator.records, destination.name)
            if outbox is not None and outbox.error:
                message = f"cannot send notifications to {destination.name}; {len(outbox.messages)} message(s) wait"
                problems.append(findings.NOTIFICATION_FAILING.report(message, outbox.error, subject=destination.name))
        heartbeat_error = coordinator.memory(HeartbeatResult).error
        if settings.heartbeat_url_file and heartbeat_error:
            problems.append(findings.HEARTBEAT_FAILING.report(detail=heartbeat_error))
        return replace(overview, findings=(*(overview.findings or ()), *problems))
