"""Write the Kubernetes Events about repairs. This happens afterwards, so that no repair waits for the API."""

from http import HTTPStatus

from kubefort.system import log

from kubefort_coordinator.core.clients.kubernetes.client import ApiError
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.features.repair_events.series import RecentRepairs, RepairSeries, SeriesKey, kubernetes_event

LOG = log.get("repair-events")
MAX_WRITES = 10
"""In one check. A repair on every host of a large cluster must not keep the API servers busy."""
_REFUSALS = (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY)


class RepairEventController(Controller):
    name = "repair-events"
    delay_s = 5.0
    interval_s = 5.0

    async def check(self) -> None:
        records = self._coordinator.records
        cluster = records.cluster()
        if cluster is None or not cluster.bootstrapped or records.is_unconfirmed():
            return
        repairs = self._coordinator.memory(RecentRepairs)
        # Reading the stored events also finds the repairs that an earlier leader has not written.
        for number, event in records.events(after=repairs.last_event):
            repairs.last_event = number
            if records.host(event.host) is not None:
                repairs.add_event(event)
        repairs.expire(self._coordinator.clock())

        unwritten = [(key, series) for key, series in repairs.series.items() if series.written_count != series.count]
        for key, series in unwritten[:MAX_WRITES]:
            # Go to the end of the line first, so that neither a busy host nor a failing write holds up the others.
            repairs.series[key] = repairs.series.pop(key)
            count = series.count
            await self._write(key, series)
            series.written_count = count

    async def _write(self, key: SeriesKey, series: RepairSeries) -> None:
        """Create or update the Event, or give it up if it is refused. Raises the client's other errors."""
        api = self._coordinator.kubernetes()
        try:
            # `kubectl describe` finds Events by their object's UID. For a Node that is its name, as in the kubelet's.
            uid = key.name
            if not key.is_node:
                metadata = await api.metadata(key.kind, key.name, key.namespace, key.api_version)
                if metadata is None:  # it was deleted again
                    return
                uid = metadata["uid"]
            await api.apply(kubernetes_event(key, series, uid))
        except ApiError as error:
            if error.code not in _REFUSALS:
                raise
            LOG.warning("cannot write an Event", kind=key.kind, name=key.name, error=error.message)
