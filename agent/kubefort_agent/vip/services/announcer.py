"""Announce the Service addresses of BGP pools. There is no election: each node announces what it can forward.

The routes are in the kernel, so they outlast this process, and the next process takes them over.
"""

from collections.abc import Sequence

from kubefort.errors import Unavailable
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip_services import Forwarding, ServicesFile

from kubefort_agent.vip.announce import Announcements, RouteOwner
from kubefort_agent.vip.realtime import IMMEDIATELY, NEVER, log_info, log_warning

WITHDRAW_S = 2.0
"""How long a route stays LEAVING, so that the routers have other paths in use before it is withdrawn."""
_REPAIR_S = 10.0
_RETRY_S = 1.0
_GUARD_POLL_S = 0.1
_MAX_LOGGED_ADDRESSES = 8


def left_over() -> dict[str, Preference]:
    """Return the routes that an earlier process wrote. A kernel that cannot list them must not stop layer 2 pools."""
    try:
        return Announcements(RouteOwner.SERVICES).read()
    except Unavailable:
        return {}


def log_addresses(verb: str, addresses: Sequence[str]) -> None:
    """Log what has happened to the Service addresses, if there are any. Only the first few are named."""
    if not addresses:
        return
    message = f"{verb} Service addresses {', '.join(addresses[:_MAX_LOGGED_ADDRESSES])}"
    if len(addresses) > _MAX_LOGGED_ADDRESSES:
        message += f" and {len(addresses) - _MAX_LOGGED_ADDRESSES} more"
    log_info(message)


class ServiceAnnouncer:
    """Call `want` whenever its arguments change, and `step` after that and at `deadline`.

    `routes` has the addresses that are announced now, with their preferences.
    """

    def __init__(self) -> None:
        self._announcements = Announcements(RouteOwner.SERVICES)
        self.routes = left_over()
        self._wanted_routes = dict(self.routes)
        self._leaving_since: dict[str, float] = {}
        # For each address that this node is unsure of: when its preference becomes REDUCED.
        self._reduce_at: dict[str, float] = {}
        self._hold_until = 0.0
        self.deadline = NEVER
        self.warning: str | None = None

    def want(self, now: float, config: ServicesFile, forwarding: Forwarding, *, fresh: bool) -> None:
        """Choose the routes. `fresh` says whether the agent keeps `forwarding` up to date."""
        self._wanted_routes = {}
        self.deadline = IMMEDIATELY
        # A change of preference moves connections, so a restart of kube-proxy must not cause one at once.
        self._reduce_at = {
            address: self._reduce_at.get(address, now + config.unresponsive_s) for address in forwarding.unsure
        }
        for announced in config.announced_addresses:
            if not forwarding.can_forward(announced.address):
                continue
            if announced.leaving:
                preference = Preference.LEAVING
            elif announced.local and not fresh:
                # Without the agent, this node does not know whether it still has a local endpoint.
                preference = Preference.REDUCED
            else:
                preference = Preference.NORMAL
            self._wanted_routes[announced.address] = preference

    def hold(self, until: float) -> None:
        """Announce every address as LEAVING until then. Routers keep using this node only if there is no other."""
        self._hold_until = until
        self.deadline = IMMEDIATELY

    def step(self, now: float, *, guarded: bool) -> None:
        """Write the routes. New ones wait until the host is `guarded`: it refuses the ports that no Service has."""
        routes: dict[str, Preference] = {}
        deadlines = [now + _REPAIR_S, self._hold_until]
        for address in self._wanted_routes:
            is_already_announced = address in self.routes
            if guarded or is_already_announced:
                routes[address] = self._current_preference(now, address)
                deadlines.append(self._reduce_at.get(address, NEVER))
            else:
                deadlines.append(now + _GUARD_POLL_S)

        # A route that is no longer wanted stays LEAVING for WITHDRAW_S.
        for address in self.routes.keys() - self._wanted_routes.keys():
            withdraw_at = self._leaving_since.get(address, now) + WITHDRAW_S
            if now < withdraw_at:
                routes[address] = Preference.LEAVING
                deadlines.append(withdraw_at)

        # Times in the past, such as the end of an earlier hold, do not count. The repair is always in the future.
        if self._wanted_routes or routes:
            self.deadline = min(deadline for deadline in deadlines if deadline > now)
        else:
            self.deadline = NEVER
        if routes or self.routes:
            self._write(now, routes)

    def _current_preference(self, now: float, address: str) -> Preference:
        """Return the wanted preference of an address, unless a hold or lasting uncertainty makes it worse."""
        if now < self._hold_until:
            return Preference.LEAVING
        preference = self._wanted_routes[address]
        if preference == Preference.NORMAL and now >= self._reduce_at.get(address, NEVER):
            return Preference.REDUCED
        return preference

    def _write(self, now: float, routes: dict[str, Preference]) -> None:
        """Write the routes to the kernel and log the changes. If that fails, warn and schedule a retry."""
        try:
            self._announcements.write(routes, now)
        except Unavailable as error:
            warning = f"cannot announce Service addresses: {error.message}"
            self.deadline = now + _RETRY_S
            if warning != self.warning:
                log_warning(warning)
            self.warning = warning
            # Some of the new routes may have been added.
            self.routes = routes | self.routes
            return
        self.deadline = min(self.deadline, self._announcements.deadline)
        log_addresses("announcing", sorted(routes.keys() - self.routes.keys()))
        log_addresses("withdrew", sorted(self.routes.keys() - routes.keys()))
        leaving = [address for address, preference in routes.items() if preference == Preference.LEAVING]
        self._leaving_since = {address: self._leaving_since.get(address, now) for address in leaving}
        self.routes = routes
        self.warning = None
