"""What power control adds to the core."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from kubefort.config.validation import check_host_name
from kubefort.model import document
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview
from kubefort.v1 import control_pb2 as wire

from kubefort_coordinator.core import hooks
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.feature import Feature
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.features.power import (
    absence,
    announcements,
    controller,
    fence,
    guards,
    lost_quorum,
    operation,
    outage,
    returned_hosts,
    settings,
    switch,
    view,
)
from kubefort_coordinator.features.power.memory import PowerMemory
from kubefort_coordinator.features.power.records import POWER_RECORD


class Power(Feature):
    operations = (operation.OPERATION_TYPE, fence.OPERATION_TYPE, settings.OPERATION_TYPE)
    controllers = (controller.MissingHosts, view.Readings, returned_hosts.ReturnedHosts)
    outage_tasks = (lost_quorum.LostQuorum,)

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        async def read(request: wire.GetPowerRequest, context: Any) -> wire.GetPowerResponse:
            check_host_name(request.name)
            host = coordinator.records.require_host(request.name)
            reading = await guards.require_reading(coordinator, host, "status")
            return wire.GetPowerResponse(reading=document.encode(reading))

        return {"GetPower": read}

    async def prepare(self, coordinator: Coordinator, step: hooks.Step) -> str | None:
        if isinstance(step, hooks.StopLeader):
            await announcements.record_own(coordinator, step.address)
        return None

    def notice(self, coordinator: Coordinator, event: hooks.Event) -> None:
        match event:
            case hooks.HostConnected(host):
                announcements.clear(coordinator, host)
            case hooks.HostReported(host, first=True):
                # Only the first report counts, so that a host cannot cause a write with each one.
                switch.record_uuid(coordinator, host)
                outage.record_boot(coordinator, host)
            case hooks.HostStops(host, kind):
                announcements.record(coordinator, host, kind)
            case hooks.HostRemoved(host):
                coordinator.memory(PowerMemory).readings.pop(host, None)
                outage.BOOT_TABLE.delete(coordinator.records, host)

    def absence(self, host: HostRecord, known: hooks.Absence) -> hooks.Absence:
        record = POWER_RECORD.of(host)
        return known._replace(
            is_powered_off=bool(record.off_at), is_fenced=record.fence is not None, powered_on_at=record.on_at
        )

    def describe_hosts(self, coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Mapping[str, Mapping[str, Any]]:
        descriptions = {}
        for host in hosts:
            power = view.of_host(coordinator, host)
            if power is not None:
                descriptions[host.name] = {"power": power}
        return descriptions

    def examine_host(self, host: HostOverview, now: float, problems: Sequence[Finding]) -> Sequence[Finding]:
        return absence.examine(host, now, problems)

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        return await coordinator.memory(view.BmcCheck).problems(coordinator, hosts)
