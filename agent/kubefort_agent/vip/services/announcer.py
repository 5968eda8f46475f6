"""Announce the Service addresses of BGP pools. There is no election: each node announces what it can forward.

The routes are in the kernel, so they outlast this process, and the next process takes them over.
"""

from __future__ import annotations

from kubefort.errors import Unavailable
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip_services import Forwarding, ServicesFile

from kubefort_agent.vip.announce import Announcements, RouteOwner
from kubefort_agent.vip.realtime import log

WITHDRAW_S = 2.0
"""How long a route stays LEAVING, so that the routers have other paths in use before it is withdrawn."""
_REPAIR_S = 10.0
_RETRY_S = 1.0
_NEVER = float("inf")


def left_over() -> dict[str, Preference]:
    """Return the routes that an earlier process wrote. A kernel that cannot list them must not stop layer 2 pools."""
    try:
        return Announcements(RouteOwner.SERVICES).read()
    except Unavailable:
        return {}


class ServiceAnnouncer:
    """Call `want` whenever its arguments change, and `step` after that and at `deadline`."""

    def __init__(self) -> None:
        self._table = Announcements(RouteOwner.SERVICES)
        self.routes = left_over()
        self._wanted = dict(self.routes)
        self._leaving_since: dict[str, float] = {}
        self._unsure_until: dict[str, float] = {}
        self._hold_until = 0.0
        self.deadline = _NEVER
        self.warning = ""

    def want(self, now: float, config: ServicesFile, forwarding: Forwarding, *, fresh: bool) -> None:
        """Choose the routes. `fresh` says whether the agent keeps `forwarding` up to date."""
        self._wanted = {}
        self.deadline = 0.0
        # A change of preference moves connections, so a restart of kube-proxy must not cause one.
        self._unsure_until = {a: self._unsure_until.get(a, now + config.unresponsive_s) for a in forwarding.unsure}
        for each in config.announced or ():
            if each.address in forwarding.ready or each.address in forwarding.unsure:
                usual = Preference.REDUCED if each.local and not fresh else Preference.NORMAL
                self._wanted[each.address] = Preference.LEAVING if each.leaving else usual

    def hold(self, until: float) -> None:
        """Announce every address as LEAVING until then. Routers keep using this node only if there is no other."""
        self._hold_until = until
        self.deadline = 0.0

    def step(self, now: float, *, guarded: bool) -> None:
        """Write the routes. New ones wait until the host is `guarded`: it refuses the ports that no Service has."""
        routes = dict[str, Preference]()
        times = [now + _REPAIR_S, self._hold_until]
        for address, wanted in self._wanted.items():
            preference = Preference.LEAVING if now < self._hold_until else wanted
            until = self._unsure_until.get(address, _NEVER)
            if guarded or address in self.routes:
                routes[address] = max(preference, Preference.REDUCED) if now >= until else preference
            times.append(until if address in routes else now + _RETRY_S / 10)
        for address in self.routes.keys() - self._wanted.keys():
            if now < (end := self._leaving_since.get(address, now) + WITHDRAW_S):
                routes[address] = Preference.LEAVING
                times.append(end)
        self.deadline = min(at for at in times if at > now) if self._wanted or routes else _NEVER
        if routes or self.routes:
            self._write(now, routes)

    def _write(self, now: float, routes: dict[str, Preference]) -> None:
        try:
            self._table.write(routes, now)
        except Unavailable as error:
            warning = f"cannot announce Service addresses: {error.message}"
            self.deadline = now + _RETRY_S
            if warning != self.warning:
                log(4, warning)
            # Some routes may have been added.
            self.warning, self.routes = warning, routes | self.routes
            return
        self.deadline = min(self.deadline, self._table.deadline)
        for verb, changed in (("announcing", routes.keys() - self.routes), ("withdrew", self.routes.keys() - routes)):
            if changed:
                more = f" and {len(changed) - 8} more" if len(changed) > 8 else ""
                log(6, f"{verb} Service addresses {', '.join(sorted(changed)[:8])}{more}")
        leaving = (address for address, preference in routes.items() if preference == Preference.LEAVING)
        self._leaving_since = {address: self._leaving_since.get(address, now) for address in leaving}
        self.routes = routes
        self.warning = ""
