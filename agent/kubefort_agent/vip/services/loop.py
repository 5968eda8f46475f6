"""The part of the event loop that holds the addresses of Services of type LoadBalancer.

It wakes once per interval to read and send advertisements, and for ARP and neighbour discovery. It looks at the
addresses themselves only if something has changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.network import vip_services
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip import VipRequest
from kubefort.model.network.vip_services import Forwarding, ServicesFile, ServicesReply, ServicesStatus

from kubefort_agent.vip import arp, codec
from kubefort_agent.vip.netlink import AddressRemoved, Kernel
from kubefort_agent.vip.realtime import file_stamp, log, monotonic
from kubefort_agent.vip.services.announcer import ServiceAnnouncer
from kubefort_agent.vip.services.election import UNABLE, AddressElection, Election
from kubefort_agent.vip.services.group import ServiceGroup
from kubefort_agent.vip.services.responder import Responder
from kubefort_agent.vip.services.rules import NftRunner, ruleset
from kubefort_agent.vip.sockets import VrrpSockets
from kubefort_agent.vip.status import StatusConnection, StatusServer

_POLL_INTERVAL_S = 0.45
_RETRY_S = 0.5
_HAND_OVER_S = 2.5
_REPEATS_S = (0.05, 0.3, 1.0, 3.0)
_REFRESH_S = 60.0
_LISTEN_INTERVALS = 3
_SLACK = 1.02


class Services:
    """Runs the election for the addresses in `path`. Call `step` at `deadline`, or if one of `reads` is ready.

    `done` becomes true after `stop`, once the addresses are handed over. Raises OSError if it cannot start.
    """

    def __init__(self, path: Path, config: ServicesFile, run_dir: Path, state_dir: Path) -> None:
        self._path = path
        self._forwarding_path = run_dir / vip_services.FORWARDING_PATH.name
        self._election = Election(config)
        self._group = ServiceGroup(run_dir, state_dir)
        self._group.configure(config, self._election.peers)
        self._rules = NftRunner(run_dir)
        self._announcer = ServiceAnnouncer()
        self._guarded = dict[str, tuple[str, ...]]()
        self._kernel = Kernel()
        self._sockets: VrrpSockets | None = None
        self._responders: dict[tuple[str, int], Responder] = {}
        self._links: set[int] = set()
        self._forwarding = Forwarding()
        self._fresh = False
        self._stamp = self._forwarding_stamp = (0, 0)
        self._repeats: list[tuple[float, list[AddressElection]]] = []
        self.deadline = self._tick_at = self._read_at = monotonic()
        self._decide_at = self._poll_at = self._open_at = self._refresh_at = self._fresh_until = 0.0
        self._stop_at: float | None = None
        self._gateways: dict[bytes, bytes] | None = None
        self._load_warning = self._link_warning = ""
        self._stalled = self._withdrawing = self.done = False
        self._status = StatusServer(run_dir / vip_services.SOCKET_PATH.name, self._command)

    @property
    def config(self) -> ServicesFile:
        return self._election.config

    def reads(self) -> list[int]:
        numbers = [self._kernel.fileno(), *self._status.filenos()]
        numbers += [responder.fileno() for responder in self._responders.values()]
        return numbers if self._rules.fileno() < 0 else [*numbers, self._rules.fileno()]

    def stop(self, now: float, *, restart: bool = False) -> None:
        """Start to hand all addresses over. For a `restart`, those of BGP pools remain announced."""
        if self._stop_at is None:
            self._stop_at = now + _HAND_OVER_S
            self._withdrawing = not restart
            self._rank(now)

    def close(self) -> None:
        self._close_all()
        self._rules.remove(self._announcer.routes)

    def abandon(self) -> None:
        """Close without waiting for nft, because the process goes on. The next instance replaces the rules."""
        self._close_all()
        self._rules.wait(0.0)

    def _close_all(self) -> None:
        self._close_sockets()
        self._status.close()
        self._kernel.close()

    def step(self, now: float, ready: set[int]) -> None:
        if self._kernel.fileno() in ready:
            self._on_kernel_events(now)
        asked = [responder for responder in self._responders.values() if responder.fileno() in ready]
        # A wakeup costs more than its work, so use those for the API's virtual IP to tick a little early.
        tick = now >= self._tick_at - self.config.interval_ms / 2500
        if tick or asked or now >= self.deadline or self._rules.fileno() in ready:
            self._run(now, asked, tick=tick)
        self._status.step(now, ready)
        self.deadline = min(self._tick_at, self._decide_at, self._repeats[0][0] if self._repeats else self._tick_at)
        self.deadline = min(self.deadline, self._announcer.deadline)
        if self._sockets is not None:
            self.deadline = min(self.deadline, self._group.deadline)

    def _run(self, now: float, asked: list[Responder], *, tick: bool) -> None:
        interval = self.config.interval_ms / 1000
        if tick:
            self._tick_at = now + interval * _SLACK
            if now >= self._poll_at:
                self._poll(now)
        self._stalled |= now - self._read_at > 3 * interval
        self._read_at = now
        # Read advertisements before ARP: a peer that takes an address over says so before it announces the address.
        if self._sockets is not None and self._group.receive(self._sockets, now):
            self._decide_at = 0.0
        if self._rules.step(now):
            self._decide_at = 0.0
        # An answer to a probe may have arrived since select returned.
        sources = list(self._responders.values()) if now >= self._decide_at else asked
        questions = [(responder, frame) for responder in sources for frame in self._read_frames(now, responder)]
        if now >= self._decide_at:
            self._decide(now)
        elif tick and self._sockets is not None:
            self._group.send(self._sockets, now)
        self._stalled = False
        for responder, frame in questions:
            entry = self._election.entries.get(arp.parse_question(frame))
            if entry is None or not entry.held or self._responder(entry) is not responder:
                continue
            if entry.rank == UNABLE and frame.startswith(arp.probe(frame[6:12], entry.address)):
                # Only a node that can forward probes. A paused host's spec may not list that node as a peer.
                entry.present = False
                self._decide_at = 0.0
            else:
                responder.send([arp.answer(responder.link.mac, frame)])
        while self._repeats and now >= self._repeats[0][0]:
            self._announce(self._repeats.pop(0)[1], forms=1)
        if now >= self._announcer.deadline:
            self._update_rules(now)
            self._announcer.step(now, guarded=self._rules.settled)
            self._update_rules(now)
        withdrawing = self._withdrawing and self._announcer.routes
        if self._stop_at is not None and not self.done and (now >= self._stop_at or not (self._held() or withdrawing)):
            if self._sockets is not None:
                self._group.send(self._sockets, now, leaving=True)
            self._close_sockets()
            self._drop(now, None)
            self.done = True

    def _decide(self, now: float) -> None:
        decision = self._election.decide(now, self._rules.forwarded, stalled=self._stalled)
        if self._sockets is not None:
            self._group.send(self._sockets, now)
        for entry in decision.probe:
            if (responder := self._responder(entry)) is not None:
                responder.send([arp.probe(responder.link.mac, entry.address)])
        # The time that the probes took to send is not time that a machine had to answer.
        self._decide_at = decision.again + (monotonic() - now if decision.probe else 0.0)
        if decision.announce:
            self._announce(decision.announce, forms=2)
            self._repeats += [(now + delay, decision.announce) for delay in _REPEATS_S]
            self._repeats.sort(key=lambda repeat: repeat[0])
        for verb, entries in (("took", decision.taken), ("released", decision.released)):
            if entries:
                more = f" and {len(entries) - 8} more" if len(entries) > 8 else ""
                log(6, f"{verb} Service addresses {', '.join(_texts(entries[:8]))}{more}")
        self._update_rules(now)

    def _update_rules(self, now: float) -> None:
        previous = {address: entry.previous for address, entry in self._election.entries.items() if entry.previous}
        gateways = {}
        for address, node in previous.items():
            peer = self._election.peers.get(node)
            second = peer.second_address if peer else (self._gateways or {}).get(address, b"")
            if len(gateway := node if len(node) == len(address) else second) == len(address):
                gateways[address] = gateway
        guarded = {address: self._guarded.get(address, ()) for address in self._announcer.routes}
        guarded |= {each.address: each.peers for each in self.config.announced or ()}
        if gateways != self._gateways or previous != self._rules.forwarded or guarded != self._guarded:
            self._gateways = gateways
            self._guarded = guarded
            script = ruleset(self.config.addresses, gateways, guarded, self.config.source)
            self._rules.want(script, previous, self.config.unresponsive_s)
            if self._rules.step(now):
                self._decide_at = 0.0

    def _announce(self, entries: Iterable[AddressElection], forms: int) -> None:
        for form in range(forms):
            for entry in entries:
                responder = self._responder(entry)
                if entry.held and responder is not None and self._election.entries.get(entry.address) is entry:
                    responder.send(arp.gratuitous(responder.link.mac, entry.address)[form : form + 1])

    def _read_frames(self, now: float, responder: Responder) -> Iterator[bytes]:
        """Record the machines that use one of the addresses, and yield all other frames."""
        for frame in responder.frames():
            mac, address = arp.parse_claim(frame) or (b"", b"")
            entry = self._election.entries.get(address)
            if entry is None:
                yield frame
            elif (entry.held or entry.probes) and self._responder(entry) is responder and not entry.peer_holds():
                entry.answered(now, mac)
                self._decide_at = self._decide_at if entry.held else 0.0

    def _responder(self, entry: AddressElection) -> Responder | None:
        return self._responders.get((entry.config.interface, len(entry.address)))

    def _held(self) -> list[AddressElection]:
        return [entry for entry in self._election.entries.values() if entry.held]

    def _poll(self, now: float) -> None:
        self._poll_at = now + _POLL_INTERVAL_S
        self._group.persist(now)
        if (stamp := file_stamp(self._path)) != self._stamp:
            self._stamp = stamp
            self._reload(now)
        known = (self._forwarding, self._fresh)
        if (stamp := file_stamp(self._forwarding_path)) != self._forwarding_stamp:
            self._forwarding_stamp, self._fresh_until = stamp, now + self.config.unresponsive_s
            self._forwarding = vip_services.load_forwarding(self._forwarding_path)
        self._fresh = now < self._fresh_until
        if now >= self._open_at and not self.done:
            self._open(now)
        elif known != (self._forwarding, self._fresh):
            self._rank(now)
        if now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_S
            self._announce(self._held(), forms=1)
            if self._guarded:
                self._rules.renew()

    def _reload(self, now: float) -> None:
        self._load_warning = ""
        try:
            config = vip_services.load(self._path)
        except KubefortError as error:
            self._load_warning = f"{error.message}; keeping the previous ones"
            log(4, self._load_warning)
            return
        old = self.config
        config = config or msgspec.structs.replace(old, addresses=(), announced=())
        if (config.source, config.vrid, config.interface) != (old.source, old.vrid, old.interface):
            self._close_sockets()
            self._election = Election(config)
        if config != old:
            self._election.configure(config)
            self._group.configure(config, self._election.peers)
            self._gateways = None
            self._open_at = 0.0

    def _rank(self, now: float) -> None:
        """Work out which addresses this node can serve."""
        ready = self._forwarding.ready
        unsure = self._forwarding.unsure
        for entry in self._election.entries.values():
            address = entry.config.address
            reachable = self._sockets is not None and self._responder(entry) is not None
            able = address in ready or address in unsure
            present = reachable and self._stop_at is None
            sure = address in ready and (self._fresh or not entry.config.local)
            self._election.set_ability(now, entry, able=able, sure=sure, present=present)
        self._announcer.want(
            now, self.config, Forwarding() if self._withdrawing else self._forwarding, fresh=self._fresh
        )
        self.deadline = self._decide_at = 0.0

    def _open(self, now: float) -> None:
        """Open the sockets that are missing. Try again later if an interface or the source address is not usable."""
        config = self.config
        wanted = dict[tuple[str, int], list[bytes]]()
        for address, entry in self._election.entries.items():
            wanted.setdefault((entry.config.interface, len(address)), []).append(address)
        for key in self._responders.keys() - wanted.keys():
            self._responders.pop(key).close()
        problems = []
        for name, size in ((config.interface, 0), *wanted):
            try:
                self._open_one(now, name, size, wanted.get((name, size), []))
            except (OSError, Unavailable) as error:
                why = error.message if isinstance(error, Unavailable) else f"{name}: {error.strerror}"
                problems.append(f"cannot hold Service addresses: {why}")
                if (name, size) in self._responders:
                    self._responders.pop((name, size)).close()
        warning = problems[0] if problems else ""
        if warning and warning != self._link_warning:
            log(4, warning)
        self._link_warning = warning
        self._open_at = now + _RETRY_S if problems else float("inf")
        self._rank(now)

    def _open_one(self, now: float, name: str, size: int, addresses: list[bytes]) -> None:
        """Open the responder for addresses of `size` bytes, or with 0 the sockets for advertisements."""
        if not name:
            raise Unavailable(f"{codec.text(addresses[0])} is in no local subnet; set `interface` in its pool")
        if (name, size) not in self._responders and (size or self._sockets is None):
            link = self._kernel.link(name)
            if link is None or not link.up:
                raise Unavailable(f"{name} {'does not exist' if link is None else 'is down'}")
            self._links.add(link.index)
            if not size:
                self._sockets = VrrpSockets(name, link.index, self._election.source, self.config.vrid)
                self._election.listen_until = now + _LISTEN_INTERVALS * self.config.interval_ms / 1000
            elif len(link.mac) != 6:
                raise Unavailable(f"{name} is not an Ethernet interface")
            else:
                self._responders[name, size] = Responder(link, size)
        if size:
            self._responders[name, size].listen(addresses)

    def _on_kernel_events(self, now: float) -> None:
        for event in self._kernel.events():
            if event.index not in self._links:
                continue
            if isinstance(event, AddressRemoved):
                lost = event.address == self._election.source
            else:
                link = event.link
                for key, responder in list(self._responders.items()):
                    if responder.link.index == event.index and responder.link != link:
                        self._responders.pop(key).close()
                        self._drop(now, key[0])
                lost = link is None or (link.name == self.config.interface and not link.up)
            if lost:
                self._close_sockets()
                self._drop(now, None)

    def _drop(self, now: float, interface: str | None) -> None:
        """Give up the addresses of an interface, or all of them. No hand-over is possible."""
        for entry in self._held():
            entry.held = interface not in (None, entry.config.interface)
        self._open_at = 0.0
        self._rank(now)

    def _close_sockets(self) -> None:
        for responder in self._responders.values():
            responder.close()
        if self._sockets is not None:
            self._sockets.close()
        self._responders = {}
        self._sockets = None
        for peer in self._election.peers.values():
            peer.forget()

    def _command(self, client: StatusConnection, request: VipRequest) -> None:
        now = monotonic()
        entries = self._election.entries.values()
        auth = self.config.auth
        routes = self._announcer.routes
        able = self._forwarding.ready | self._forwarding.unsure
        warnings = (self._load_warning, self._link_warning, self._rules.warning, self._announcer.warning)
        status = ServicesStatus(
            held=_texts(self._held()) + tuple(route for route in routes if routes[route] != Preference.LEAVING),
            draining=_texts(entry for entry in entries if entry.handed_over and now < entry.drain_until)
            + tuple(route for route in routes if routes[route] == Preference.LEAVING),
            unable=_texts(entry for entry in entries if entry.rank == UNABLE)
            + tuple(each.address for each in self.config.announced or () if each.address not in able),
            conflicts={entry.config.address: entry.foreign.hex(":") for entry in entries if entry.in_conflict(now)},
            forwarding={codec.text(address): codec.text(node) for address, node in self._rules.forwarded.items()},
            silent_peers=tuple(codec.text(node) for node, peer in self._election.peers.items() if not peer.expires),
            key_ids=tuple(key.id for key in auth.keys),
            send_key_id=auth.send_key_id or 0,
            sent=self._group.sent,
            received=self._group.received,
            rejected=self._group.rejected,
            warnings=tuple(filter(None, warnings)),
        )
        if request.command == "move":
            self._announcer.hold(now + (request.hold_s or 0.0))
        client.reply(ServicesReply(ok=request.command in ("status", "move"), status=status))


def _texts(entries: Iterable[AddressElection]) -> tuple[str, ...]:
    return tuple(entry.config.address for entry in entries)
