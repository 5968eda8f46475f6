"""The part of the event loop that announces the API's address over BGP, with `vip.mode: bgp`. There is no election.

| The host's API server                  | Route in ANNOUNCE_TABLE            | Address on lo          |
|----------------------------------------|------------------------------------|------------------------|
| is healthy                             | NORMAL                             | yes                    |
| has been slow for `reset_after_s`      | REDUCED                            | yes                    |
| says that it is shutting down          | none                               | for _FINISH_S          |
| is down                                | none                               | no                     |
| is about to be stopped (`leaving`)     | LEAVING for LEAVING_S, then none   | as long as the route   |

Without the address, the host's own clients reach the other hosts. A leaving host does so too, to check that there is
one. If there is none, it announces the address again.

The route and the address have no lifetime, so they survive a crash or a restart of this process.
"""

from __future__ import annotations

import contextlib
import math
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.model.network import vip
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip import AnycastFile, VipHealth, VipReply, VipRequest, VipStatus

from kubefort_agent.vip import rerouted, tcp_table
from kubefort_agent.vip.announce import Announcements, RouteOwner
from kubefort_agent.vip.codec import pack, text
from kubefort_agent.vip.drain import hide_from_arp
from kubefort_agent.vip.health import Eligibility
from kubefort_agent.vip.machine import State
from kubefort_agent.vip.netlink import Kernel, on_loopback
from kubefort_agent.vip.realtime import file_stamp, log, monotonic
from kubefort_agent.vip.report import Events
from kubefort_agent.vip.services.rules import NftRunner
from kubefort_agent.vip.status import StatusConnection, StatusServer

LEAVING_S = 2.5
"""The time for routers to prefer other hosts, and for open requests to end. The agent waits 3 s for a "move"."""

_RULES_FILE = "anycast.nft"
_FINISH_S = 2.0
_OTHERS_ANSWER_S = 3.0
_POLL_INTERVAL_S = 0.25
_REPAIR_INTERVAL_S = 2.0


class Anycast:
    """Has the same methods as Loop. Raises InvalidInput if the configuration file is invalid at startup."""

    def __init__(self, path: Path, config: AnycastFile, run_dir: Path) -> None:
        now = monotonic()
        self._path = path
        self._file_stamp = file_stamp(path)
        self._config = config
        self._kernel = Kernel()
        self._announcements = Announcements(RouteOwner.API)
        self._rules = NftRunner(run_dir, _RULES_FILE, "open requests fail when the routers choose another host")
        self._status = StatusServer(run_dir / vip.SOCKET_PATH.name, self._command)
        self._events = Events()
        self._health = Eligibility()
        self._others: Eligibility | None = None
        """Checks the address through the routers, while this host has withdrawn it on request."""
        found = self._announcements.read()
        self._local = set(found)
        self._preference = min(found.values(), default=None)
        self._reduced = self._preference is Preference.REDUCED
        self._slow_since = self._leaving_since = math.inf
        self._hold_until = self._finish_until = self._others_since = self._poll_at = self._repair_at = 0.0
        self._needed = self._stopping = False
        self._movers: list[StatusConnection] = []
        self._reason = ""
        self._since = now
        self._transitions = 0
        self._denied: list[str] = []
        self._warnings: dict[str, str] = {}
        self.done = False
        self._health.configure(config.health, now)
        if found:
            self._health.assume_up(now)

    def start(self, denied: list[str]) -> None:
        self._denied = denied

    def stop(self, now: float, *, restart: bool) -> None:
        """Withdraw gracefully, or leave everything to the next process. Call `close` when `done`."""
        self._stopping = True
        self.done = restart
        self._poll_at = now

    def close(self) -> None:
        self._rules.wait()
        self._status.close()
        self._kernel.close()

    def waits(self) -> tuple[list[int], list[int], list[float | None]]:
        reads = [*self._status.filenos(), self._rules.fileno()]
        writes = list[int]()
        times = list[float | None]()
        for check in filter(None, (self._health, self._others)):
            (writes if check.wants_write else reads).append(check.fileno())
            times.append(check.deadline)
        return [read for read in reads if read >= 0], [write for write in writes if write >= 0], [*times, self._poll_at]

    def step(self, now: float, ready: set[int]) -> None:
        if self.done:
            return
        # Look at both before either closes its socket, whose number the other could get.
        answered = self._others is not None and self._others.fileno() in ready
        if message := self._health.step(now, self._health.fileno() in ready):
            self._events.add("Healthy" if self._health.status().healthy else "Unhealthy", message)
        if self._others is not None:
            self._others.step(now, answered)
        if now >= self._poll_at:
            self._poll_at = now + _POLL_INTERVAL_S
            if file_stamp(self._path) != self._file_stamp:
                self.reload(now)
        self._apply(now, *self._decide(now))
        self._rules.step(now)
        if not self._draining(now):
            while self._movers:
                self._movers.pop().reply(VipReply(ok=True, message=self._reason, status=self._document(now)))
        self._status.step(now, ready)
        if self._stopping and not self._local and not self.done:
            self._leave(now)

    def reload(self, now: float) -> None:
        self._file_stamp = file_stamp(self._path)
        self._warnings["file"] = ""
        try:
            if not isinstance(config := vip.load_any(self._path), AnycastFile):
                raise InvalidInput(f"{self._path} is for a layer 2 virtual IP")
        except KubefortError as error:
            self._warn("file", f"cannot reload the configuration, keeping the previous one: {error.message}")
            return
        old = self._config
        self._config = config
        self._repair_at = now
        if config.health != old.health:
            self._health.configure(config.health, now)
        log(6, "configuration reloaded")

    def _decide(self, now: float) -> tuple[Preference | None, str]:
        """Return how to announce the address, or None to withdraw it, and why."""
        health = self._health
        settings = self._config.health
        withdraws = self._stopping or self._config.leaving
        self._needed &= self._config.leaving
        self._leaving_since = min(self._leaving_since, now) if withdraws or now < self._hold_until else math.inf
        self._slow_since = min(self._slow_since, now) if health.slow else math.inf
        # A new preference breaks open connections, so wait as long as a layer 2 holder does before such a move.
        if now - self._slow_since >= settings.reset_after_s - settings.move_after_s:
            self._reduced = True
        elif health.down or health.takeover_delay(now, harmless=True, returning=False) is not None:
            self._reduced = False
        needed = self._is_needed(now)
        if health.down:
            self._hold_until = 0.0
            return None, f"the API server is down: {health.status().reason}"
        if withdraws and not self._draining(now):
            if needed and not self._stopping:
                return Preference.LEAVING, "no other host answers at the address"
            return None, "withdrawn on request"
        if self._leaving_since <= now:
            return Preference.LEAVING, "about to stop"
        if self._reduced:
            return Preference.REDUCED, "the API server is slow"
        return Preference.NORMAL, "the API server is healthy"

    def _is_needed(self, now: float) -> bool:
        """Return whether no other host has answered at some time since this one withdrew on request."""
        if not self._config.leaving or self._local or self._needed:
            if self._others is not None:
                self._others.configure(None, now)
            self._others = None
        elif self._others is None:
            self._others = Eligibility()
            self._others_since = now
            self._others.configure(_through_routers(self._config), now)
        elif self._others.status().healthy:
            self._others_since = now
        else:
            self._needed = now - self._others_since >= _OTHERS_ANSWER_S
        return self._needed

    def _draining(self, now: float) -> bool:
        return self._preference is not None and 0 <= now - self._leaving_since < LEAVING_S

    def _apply(self, now: float, preference: Preference | None, reason: str) -> None:
        """Make the kernel match. The address is there before it is announced, and until after it is withdrawn."""
        if changed := preference != self._preference:
            answers = preference is None and self._health.down and not self._health.hopeless(now)
            self._finish_until = now + _FINISH_S * answers
            self._preference, self._since, self._transitions = preference, now, self._transitions + 1
        if changed or not self._reason:
            self._events.add_state(State.BACKUP if preference is None else State.MASTER, reason)
        self._reason = reason
        if self._finish_until and now >= self._finish_until:
            changed = True
            self._finish_until = 0.0
        if not changed and now < self._repair_at:
            return
        self._repair_at = now + _REPAIR_INTERVAL_S
        self._rules.want(rerouted.ruleset(self._config), {})
        wanted = {text(pack(each)): preference for each in self._config.addresses if preference is not None}
        try:
            for address in wanted:
                self._add(address)
            self._announcements.write(wanted, now)
            self._repair_at = min(self._repair_at, self._announcements.deadline)
            # A killed process may have left an address without a route.
            for address in {*self._local, *self._config.addresses} - set(wanted) if not self._finish_until else ():
                remove_address(self._kernel, address)
                self._local.discard(address)
            self._warnings["kernel"] = ""
        except Unavailable as error:
            self._warn("kernel", f"cannot change the address or its route: {error.message}")

    def _add(self, address: str) -> None:
        for interface in () if ":" in address else self._config.interfaces:
            try:
                hide_from_arp(interface)
                self._warnings[interface] = ""
            except OSError as error:
                self._warn(interface, f"cannot keep {interface} from answering ARP for {address}: {error.strerror}")
        if not on_loopback(address):
            self._kernel.add_to_loopback(address)
            self._kernel.wait_local(pack(address), 0.1)
        self._local.add(address)

    def _leave(self, now: float) -> None:
        self._apply(now, None, "stopped")
        self._rules.run(rerouted.NO_RULES)
        self.done = True

    def _warn(self, subject: str, warning: str) -> None:
        if self._warnings.get(subject) != warning:
            log(4, warning)
        self._warnings[subject] = warning

    def _command(self, client: StatusConnection, request: VipRequest) -> VipReply | None:
        now = monotonic()
        if request.command == "status":
            return VipReply(ok=True, status=self._document(now))
        if request.command == "leave":
            self._stopping = True
            self._poll_at = now
        else:
            # The agent may be about to restart the API server. If it does, the health check withdraws the address.
            self._hold_until = now + (30.0 if request.hold_s is None else request.hold_s)
            self._poll_at = now
        self._movers.append(client)
        return None

    def _document(self, now: float) -> VipStatus:
        announced = self._preference is not None and not self._warnings.get("kernel")
        warnings = (*self._denied, *self._warnings.values(), self._health.warning, self._rules.warning)
        return VipStatus(
            state="active" if announced else "backup",
            holder=announced,
            preference=self._preference.name.lower() if self._preference and announced else "",  # type: ignore[arg-type]
            reason=self._reason,
            since_s=round(now - self._since, 3),
            interface="lo",
            addresses=self._config.addresses,
            transitions=self._transitions,
            health=self._health.status(),
            draining="serving" if self._draining(now) else "",
            real_time=not self._denied,
            warnings=tuple(filter(None, warnings)),
            events=tuple(self._events.recent),
            vrid=0,
            version=0,
            priority=0,
            effective_priority=0,
            interval_ms=0,
            active="",
            sent=0,
            received=0,
            lost=0,
            rejected={},
            peers=(),
            auth_mode="off",
            auth_send_key_id=None,
        )


def clean(run_dir: Path) -> None:
    """Withdraw what a killed process has left announced, if anything. Raises Unavailable."""
    announcements = Announcements(RouteOwner.API)
    if found := announcements.read():
        with contextlib.closing(Kernel()) as kernel:
            for address in found:
                remove_address(kernel, address)
        NftRunner(run_dir, _RULES_FILE).run(rerouted.NO_RULES)
        announcements.write({})


def remove_address(kernel: Kernel, address: str) -> None:
    """Reset the connections to the address and remove it. Afterwards, no reset could be sent."""
    if on_loopback(address):
        try:
            sum(tcp_table.reset(pack(address)))
        except OSError as error:
            log(4, f"cannot reset the connections to {address}: {error.strerror}")
        kernel.remove_from_loopback(address)


def _through_routers(config: AnycastFile) -> VipHealth:
    url = urlsplit(config.health.url)
    address = config.addresses[0]
    url = url._replace(netloc=f"[{address}]:{url.port}" if ":" in address else f"{address}:{url.port}")
    return msgspec.structs.replace(config.health, url=url.geturl(), server_name="kubernetes", etcd=None)
