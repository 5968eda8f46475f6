"""Apply updates of the route table as they arrive: a join must not wait for a slow pass on another host."""

from collections.abc import Callable

from kubefort.errors import KubefortError
from kubefort.model.network.routes import RouteTable, decode_update, difference, updated
from kubefort.system import log

from kubefort_agent.core.components.network import pod_routes
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.system import Host

_log = log.get("routes")


class RouteFollower:
    """Stores each update and changes only its routes. It emits no event, because every host would emit the same one.

    `recheck` is called if the next pass must compare all routes, and report what is wrong.
    """

    def __init__(self, host: Host, specs: SpecFile, ledger: Ledger, recheck: Callable[[], None]) -> None:
        self._host = host
        self._specs = specs
        self._ledger = ledger
        self._recheck = recheck

    @property
    def table(self) -> RouteTable | None:
        """The table that the host has."""
        return self._host.route_file.table

    async def accept(self, data: bytes) -> bool:
        """Store an encoded RouteUpdate, and apply the routes that it changes. Return False if either fails.

        If the routes may not be changed now, they are left to the next pass, and that is no failure. Raises
        InvalidInput for an invalid update, and then changes nothing.
        """
        route_file = self._host.route_file
        spec = self._specs.spec
        table = updated(route_file.table, decode_update(data))
        changed = difference(route_file.routes, table.routes)
        is_first_table = route_file.table is None
        route_file.replace(table)
        _log.info("pod routes received", version=table.version, routes=len(table.routes), changed=len(changed))

        routes = pod_routes(spec) if spec is not None else None
        can_apply_now = False
        if spec is not None and routes is not None:
            # A paused host must not change, and routes may be added only once the ledger records how to undo them.
            can_apply_now = not is_paused(spec) and routes.key in self._ledger
        try:
            if routes is not None and can_apply_now:
                await routes.follow(self._host, changed)
            route_file.save()
        except (KubefortError, OSError) as error:
            _log.warning("cannot apply the pod routes", error=str(error))
            self._recheck()
            return False
        # `follow` may apply only the difference between two tables, so the first table needs a full comparison.
        needs_pass = is_first_table or not can_apply_now
        if routes is not None and needs_pass:
            self._recheck()
        return True
