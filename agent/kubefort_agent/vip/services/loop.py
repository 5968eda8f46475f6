"""The part of the event loop that holds the addresses of Services of type LoadBalancer.

It wakes once per interval (a "tick") to read and send advertisements, and for ARP and neighbour discovery. It looks at
the addresses themselves only if something has changed.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.errors import KubefortError, Unavailable
from kubefort.model.network import vip_services
from kubefort.model.network.bgp import Preference
from kubefort.model.network.vip import VipRequest
from kubefort.model.network.vip_services import Forwarding, ServicesFile, ServicesReply, ServicesStatus

from kubefort_agent.vip import arp, codec
from kubefort_agent.vip.netlink import AddressRemoved, Kernel, LinkEvent, NetworkLink
from kubefort_agent.vip.realtime import (
    IMMEDIATELY,
    NEVER,
    FileStamp,
    file_stamp,
    log_warning,
    monotonic,
)
from kubefort_agent.vip.services.announcer import ServiceAnnouncer, log_addresses
from kubefort_agent.vip.services.election import UNABLE, AddressElection, Election
from kubefort_agent.vip.services.group import ServiceGroup
from kubefort_agent.vip.services.responder import Responder
from kubefort_agent.vip.services.rules import NftRunner, ruleset
from kubefort_agent.vip.sockets import VrrpSockets
from kubefort_agent.vip.status import StatusConnection, StatusServer

_POLL_INTERVAL_S = 0.45
_RETRY_S = 0.5
_HAND_OVER_S = 2.5
# When a newly taken address is announced to the neighbours again.
_REPEAT_DELAYS_S = (0.05, 0.3, 1.0, 3.0)
_REFRESH_S = 60.0
_LISTEN_INTERVALS = 3
# After this many intervals without a run, the peers have had reason to take over.
_STALLED_AFTER_INTERVALS = 3
# A wakeup costs more than its work, so ticks share the wakeups for the API's virtual IP. A tick is scheduled a little
# later than those, and runs at any wakeup that is at most this much early.
_TICK_INTERVALS = 1.02
_EARLY_TICK_INTERVALS = 0.4


class _RepeatedAnnouncement(NamedTuple):
    due_at: float
    entries: list[AddressElection]


class _ReceivedFrame(NamedTuple):
    responder: Responder
    frame: bytes


class Services:
    """Runs the election for the addresses in `path`. Call `step` at `deadline`, or if one of `reads` is ready.

    `done` becomes true after `stop`, once the addresses are handed over. Raises OSError if it cannot start.
    """

    def __init__(self, path: Path, config: ServicesFile, run_dir: Path, state_dir: Path) -> None:
        self._election = Election(config)
        self._group = ServiceGroup(run_dir, state_dir)
        self._group.configure(config, self._election.peers)
        self._rules = NftRunner(run_dir)
        self._announcer = ServiceAnnouncer()
        self._kernel = Kernel()

        # The two files that the agent writes. `_forwarding` is fresh while the agent keeps touching its file.
        self._path = path
        self._config_stamp: FileStamp | None = None
        self._load_warning: str | None = None
        self._forwarding_path = run_dir / vip_services.FORWARDING_PATH.name
        self._forwarding_stamp: FileStamp | None = None
        self._forwarding = Forwarding()
        self._forwarding_is_fresh = False
        self._forwarding_fresh_until = 0.0

        # The sockets for advertisements, and the responders by interface name and address size.
        self._sockets: VrrpSockets | None = None
        self._responders: dict[tuple[str, int], Responder] = {}
        self._link_indexes: set[int] = set()
        self._link_warning: str | None = None

        # The arguments of the last `ruleset`. `_gateways` is None if the rules must be built again.
        self._gateways: dict[bytes, bytes] | None = None
        self._guarded_addresses: dict[str, tuple[str, ...]] = {}

        now = monotonic()
        self.deadline = now
        self._tick_at = now
        self._last_run_at = now
        self._decide_at = IMMEDIATELY
        self._poll_at = IMMEDIATELY
        self._open_at = IMMEDIATELY
        self._refresh_at = IMMEDIATELY
        # The earliest comes first.
        self._repeats: list[_RepeatedAnnouncement] = []

        # When to stop even if addresses are still held, or None before `stop`.
        self._stop_at: float | None = None
        self._withdrawing = False
        self.done = False
        self._status_server = StatusServer(run_dir / vip_services.SOCKET_PATH.name, self._handle_request)

    @property
    def config(self) -> ServicesFile:
        return self._election.config

    def reads(self) -> list[int]:
        """Return the descriptors to read."""
        descriptors = [self._kernel.fileno(), *self._status_server.filenos()]
        descriptors += [responder.fileno() for responder in self._responders.values()]
        if (nft_fd := self._rules.fileno()) is not None:
            descriptors.append(nft_fd)
        return descriptors

    def stop(self, now: float, *, restart: bool = False) -> None:
        """Start to hand all addresses over. For a `restart`, those of BGP pools remain announced."""
        if self._stop_at is None:
            self._stop_at = now + _HAND_OVER_S
            self._withdrawing = not restart
            self._update_abilities(now)

    def close(self) -> None:
        self._close_all()
        self._rules.remove(still_announced=self._announcer.routes)

    def abandon(self) -> None:
        """Close without waiting for nft, because the process goes on. The next instance replaces the rules."""
        self._close_all()
        self._rules.wait(seconds=0.0)

    def _close_all(self) -> None:
        self._close_sockets()
        self._status_server.close()
        self._kernel.close()

    def step(self, now: float, ready: set[int]) -> None:
        """Handle the descriptors that are `ready` and the timers that are due, and set `deadline`."""
        if self._kernel.fileno() in ready:
            self._on_kernel_events(now)
        ready_responders = [responder for responder in self._responders.values() if responder.fileno() in ready]
        is_tick = now >= self._tick_at - _EARLY_TICK_INTERVALS * self.config.interval_ms / 1000
        if is_tick or ready_responders or now >= self.deadline or self._rules.fileno() in ready:
            self._run(now, ready_responders, is_tick=is_tick)
        self._status_server.step(now, ready)

        self.deadline = min(self._tick_at, self._decide_at, self._announcer.deadline)
        if self._repeats:
            self.deadline = min(self.deadline, self._repeats[0].due_at)
        if self._sockets is not None:
            self.deadline = min(self.deadline, self._group.deadline)

    def _run(self, now: float, ready_responders: list[Responder], *, is_tick: bool) -> None:
        """Read what has arrived, decide which addresses this node holds, and then answer and announce them."""
        interval_s = self.config.interval_ms / 1000
        if is_tick:
            self._tick_at = now + interval_s * _TICK_INTERVALS
            if now >= self._poll_at:
                self._poll(now)
        # If this process has not run for so long, its peers had reason to take its addresses over.
        stalled = now - self._last_run_at > _STALLED_AFTER_INTERVALS * interval_s
        self._last_run_at = now

        # Read advertisements before ARP: a peer that takes an address over says so before it announces the address.
        if self._sockets is not None:
            claims_changed = self._group.receive(self._sockets, now)
            if claims_changed:
                self._decide_at = IMMEDIATELY
        self._step_rules(now)
        # Before a decision, read all responders: an answer to a probe may have arrived since select returned.
        responders = self._responders.values() if now >= self._decide_at else ready_responders
        questions = self._read_frames(now, responders)

        # The frames may have made a decision due. `_decide` also sends the advertisements.
        if now >= self._decide_at:
            self._decide(now, stalled=stalled)
        elif is_tick and self._sockets is not None:
            self._group.send(self._sockets, now)

        for question in questions:
            self._answer(question.responder, question.frame)
        self._run_announcements(now)
        if self._is_ready_to_finish(now):
            self._finish_stopping(now)

    def _read_frames(self, now: float, responders: Iterable[Responder]) -> list[_ReceivedFrame]:
        """Record the machines that use one of the addresses, and return all other frames, which may be questions."""
        questions = []
        for responder in responders:
            for frame in responder.frames():
                claim = arp.parse_claim(frame)
                if claim is not None and claim.address in self._election.entries:
                    self._on_address_claim(now, responder, claim)
                else:
                    questions.append(_ReceivedFrame(responder, frame))
        return questions

    def _on_address_claim(self, now: float, responder: Responder, claim: arp.AddressClaim) -> None:
        """Record a machine that uses an address which this node holds or probes, unless a peer holds that address."""
        entry = self._election.entries[claim.address]
        holds_or_probes = entry.held or entry.probes_sent > 0
        if holds_or_probes and self._responder_for(entry) is responder and not entry.peer_holds():
            entry.record_foreign_user(now, claim.mac)
            if not entry.held:
                self._decide_at = IMMEDIATELY

    def _answer(self, responder: Responder, frame: bytes) -> None:
        """Answer a frame if it asks for an address that this node holds on the responder's interface."""
        address = arp.parse_question(frame)
        if address is None:
            return
        entry = self._election.entries.get(address)
        if entry is None or not entry.held or self._responder_for(entry) is not responder:
            return
        if entry.rank == UNABLE and _is_probe(frame, entry.address):
            # This node cannot forward, and only a node that can sends probes, so let it have the address. The election
            # may not know that node, because the spec of a paused host may not list it as a peer.
            entry.present = False
            self._decide_at = IMMEDIATELY
        else:
            responder.send([arp.answer(responder.link.mac, frame)])

    def _decide(self, now: float, *, stalled: bool) -> None:
        """Run the election, and carry out its decision: advertise, probe, announce and update the rules."""
        decision = self._election.decide(now, self._rules.forwarded, stalled=stalled)
        if self._sockets is not None:
            self._group.send(self._sockets, now)

        for entry in decision.probe:
            responder = self._responder_for(entry)
            if responder is not None:
                responder.send([arp.probe(responder.link.mac, entry.address)])
        self._decide_at = decision.decide_again_at
        if decision.probe:
            # The time that the probes took to send is not time that a machine had to answer.
            self._decide_at += monotonic() - now

        if decision.announce:
            self._announce(decision.announce)
            self._announce(decision.announce, as_arp_reply=True)
            self._repeats += [_RepeatedAnnouncement(now + delay, decision.announce) for delay in _REPEAT_DELAYS_S]
            self._repeats.sort(key=lambda repeat: repeat.due_at)
        log_addresses("took", _addresses_of(decision.taken))
        log_addresses("released", _addresses_of(decision.released))
        self._update_rules(now)

    def _announce(self, entries: Iterable[AddressElection], *, as_arp_reply: bool = False) -> None:
        """Send a gratuitous ARP request or a neighbour advertisement for each address that this node still holds.

        With `as_arp_reply`, send a gratuitous ARP reply instead. IPv6 has no such second form.
        """
        for entry in entries:
            responder = self._responder_for(entry)
            is_still_configured = self._election.entries.get(entry.address) is entry
            if entry.held and responder is not None and is_still_configured:
                first_frame, *arp_replies = arp.gratuitous(responder.link.mac, entry.address)
                responder.send(arp_replies if as_arp_reply else [first_frame])

    def _run_announcements(self, now: float) -> None:
        """Send the repeated announcements that are due, and update the routes of BGP pools."""
        while self._repeats and now >= self._repeats[0].due_at:
            self._announce(self._repeats.pop(0).entries)
        if now >= self._announcer.deadline:
            # The rules must cover an address before it is announced, and may drop it once it is withdrawn.
            self._update_rules(now)
            self._announcer.step(now, guarded=self._rules.settled)
            self._update_rules(now)

    def _is_ready_to_finish(self, now: float) -> bool:
        """Return whether a stop is in progress, and all addresses are handed over or the time for that is up."""
        if self._stop_at is None or self.done:
            return False
        if now >= self._stop_at:
            return True
        has_routes_to_withdraw = self._withdrawing and bool(self._announcer.routes)
        return not self._held_entries() and not has_routes_to_withdraw

    def _finish_stopping(self, now: float) -> None:
        if self._sockets is not None:
            self._group.send(self._sockets, now, leaving=True)
        self._close_sockets()
        self._give_up_addresses(now)
        self.done = True

    def _update_rules(self, now: float) -> None:
        """Ask nft for new rules if the former holders or the addresses of BGP pools have changed."""
        former_holders = {
            address: entry.former_holder
            for address, entry in self._election.entries.items()
            if entry.former_holder is not None
        }
        gateways = {}
        for address, former_holder in former_holders.items():
            gateway = self._gateway_for(address, former_holder)
            if gateway is not None:
                gateways[address] = gateway

        # The addresses of BGP pools are "guarded": the rules refuse their unused ports. Each maps to its peers.
        # An address that has left the configuration keeps its rules, with the same peers, until it is withdrawn.
        guarded = {address: self._guarded_addresses.get(address, ()) for address in self._announcer.routes}
        for announced in self.config.announced_addresses:
            guarded[announced.address] = announced.peers

        if (
            gateways == self._gateways
            and former_holders == self._rules.forwarded
            and guarded == self._guarded_addresses
        ):
            return
        self._gateways = gateways
        self._guarded_addresses = guarded
        script = ruleset(self.config.addresses, gateways, guarded, self.config.source)
        self._rules.want(script, former_holders, timeout_s=self.config.unresponsive_s)
        self._step_rules(now)

    def _gateway_for(self, address: bytes, former_holder: bytes) -> bytes | None:
        """Return the former holder's own address in the IP family of a Service address, or None if it has none."""
        if len(former_holder) == len(address):
            return former_holder
        peer = self._election.peers.get(former_holder)
        if peer is None:
            # The node is no longer a peer, so keep the gateway that the rules have.
            return self._gateways.get(address) if self._gateways else None
        if peer.second_address is not None and len(peer.second_address) == len(address):
            return peer.second_address
        return None

    def _step_rules(self, now: float) -> None:
        forwarding_changed = self._rules.step(now)
        if forwarding_changed:
            # An address may have been waiting for its forwarding rules.
            self._decide_at = IMMEDIATELY

    def _responder_for(self, entry: AddressElection) -> Responder | None:
        return self._responders.get((entry.config.interface, len(entry.address)))

    def _held_entries(self) -> list[AddressElection]:
        return [entry for entry in self._election.entries.values() if entry.held]

    def _poll(self, now: float) -> None:
        """Reload changed files, open missing sockets, and now and then refresh the announcements and the rules."""
        self._poll_at = now + _POLL_INTERVAL_S
        self._group.persist(now)
        config_stamp = file_stamp(self._path)
        if config_stamp != self._config_stamp:
            self._config_stamp = config_stamp
            self._reload_config()
        forwarding_changed = self._reload_forwarding(now)

        must_open_sockets = now >= self._open_at and not self.done
        if must_open_sockets:
            self._open_missing_sockets(now)
        if must_open_sockets or forwarding_changed:
            self._update_abilities(now)

        if now >= self._refresh_at:
            self._refresh_at = now + _REFRESH_S
            self._announce(self._held_entries())
            if self._guarded_addresses:
                self._rules.renew()

    def _reload_forwarding(self, now: float) -> bool:
        """Read the Forwarding file if the agent has touched it. Return whether its content or freshness has changed."""
        old_forwarding = self._forwarding
        was_fresh = self._forwarding_is_fresh
        stamp = file_stamp(self._forwarding_path)
        if stamp != self._forwarding_stamp:
            self._forwarding_stamp = stamp
            self._forwarding_fresh_until = now + self.config.unresponsive_s
            self._forwarding = vip_services.load_forwarding(self._forwarding_path)
        self._forwarding_is_fresh = now < self._forwarding_fresh_until
        return self._forwarding != old_forwarding or self._forwarding_is_fresh != was_fresh

    def _reload_config(self) -> None:
        """Read the configuration file again and apply it. If it is invalid, keep the previous configuration."""
        self._load_warning = None
        try:
            config = vip_services.load(self._path)
        except KubefortError as error:
            self._load_warning = f"{error.message}; keeping the previous ones"
            log_warning(self._load_warning)
            return
        old = self.config
        if config is None:
            # The file was removed, so this node has no addresses any more.
            config = msgspec.structs.replace(old, addresses=(), announced=())

        is_other_group = config.source != old.source or config.vrid != old.vrid or config.interface != old.interface
        if is_other_group:
            self._close_sockets()
            self._election = Election(config)
        if config != old:
            self._election.configure(config)
            self._group.configure(config, self._election.peers)
            self._gateways = None  # makes `_update_rules` build the rules again
            self._open_at = IMMEDIATELY

    def _update_abilities(self, now: float) -> None:
        """Tell the election and the announcer which addresses this node can serve, and have them decide again."""
        for entry in self._election.entries.values():
            address = entry.config.address
            has_sockets = self._sockets is not None and self._responder_for(entry) is not None
            # Only a Local Service depends on endpoints, which may have gone while the agent was not reporting.
            is_up_to_date = self._forwarding_is_fresh or not entry.config.local
            self._election.set_ability(
                now,
                entry,
                able=self._forwarding.can_forward(address),
                sure=address in self._forwarding.ready and is_up_to_date,
                present=has_sockets and self._stop_at is None,
            )
        # With nothing to forward, the announcer withdraws all routes.
        forwarding = Forwarding() if self._withdrawing else self._forwarding
        self._announcer.want(now, self.config, forwarding, fresh=self._forwarding_is_fresh)
        self._decide_at = IMMEDIATELY
        self.deadline = IMMEDIATELY

    def _open_missing_sockets(self, now: float) -> None:
        """Open the sockets that are missing. Try again later if an interface or the source address is not usable."""
        addresses_by_responder: dict[tuple[str, int], list[bytes]] = {}
        for address, entry in self._election.entries.items():
            addresses_by_responder.setdefault((entry.config.interface, len(address)), []).append(address)
        for interface, address_size in self._responders.keys() - addresses_by_responder.keys():
            self._close_responder(interface, address_size)

        problems = []
        try:
            self._open_advertisement_sockets(now)
        except (OSError, Unavailable) as error:
            problems.append(_describe_open_failure(self.config.interface, error))
        for (interface, address_size), addresses in addresses_by_responder.items():
            try:
                self._open_responder(interface, address_size, addresses)
            except (OSError, Unavailable) as error:
                problems.append(_describe_open_failure(interface, error))
                self._close_responder(interface, address_size)

        warning = problems[0] if problems else None
        if warning is not None and warning != self._link_warning:
            log_warning(warning)
        self._link_warning = warning
        self._open_at = now + _RETRY_S if problems else NEVER

    def _open_advertisement_sockets(self, now: float) -> None:
        if self._sockets is not None:
            return
        config = self.config
        link = self._watch_link(config.interface)
        self._sockets = VrrpSockets(config.interface, link.index, self._election.source, config.vrid)
        self._election.listen_until = now + _LISTEN_INTERVALS * config.interval_ms / 1000

    def _open_responder(self, interface: str, address_size: int, addresses: list[bytes]) -> None:
        """Open a responder unless it is open, and make it listen for `addresses`. Raises OSError or Unavailable."""
        if not interface:
            raise Unavailable(
                f"{codec.format_address(addresses[0])} is in no local subnet; set `interface` in its pool"
            )
        if (interface, address_size) not in self._responders:
            link = self._watch_link(interface)
            if len(link.mac) != arp.MAC_SIZE:
                raise Unavailable(f"{interface} is not an Ethernet interface")
            self._responders[interface, address_size] = Responder(link, address_size)
        self._responders[interface, address_size].listen(addresses)

    def _watch_link(self, name: str) -> NetworkLink:
        """Return an interface, and handle its events from now on. Raises Unavailable if it is missing or down."""
        link = self._kernel.link(name)
        if link is None:
            raise Unavailable(f"{name} does not exist")
        if not link.up:
            raise Unavailable(f"{name} is down")
        self._link_indexes.add(link.index)
        return link

    def _on_kernel_events(self, now: float) -> None:
        """Close the sockets that a change of an interface has made unusable, and give up their addresses."""
        for event in self._kernel.events():
            if event.index not in self._link_indexes:
                continue
            if isinstance(event, AddressRemoved):
                must_close_all = event.address == self._election.source
            else:
                self._close_outdated_responders(now, event)
                # The event for a deleted interface has no name, so it may be the one for advertisements.
                link = event.link
                must_close_all = link is None or (link.name == self.config.interface and not link.up)
            if must_close_all:
                self._close_sockets()
                self._give_up_addresses(now)

    def _close_outdated_responders(self, now: float, event: LinkEvent) -> None:
        """Close the responders on an interface whose name, MAC address or state has changed."""
        for (interface, address_size), responder in list(self._responders.items()):
            if responder.link.index == event.index and responder.link != event.link:
                self._close_responder(interface, address_size)
                self._give_up_addresses(now, only_interface=interface)

    def _give_up_addresses(self, now: float, only_interface: str | None = None) -> None:
        """Stop holding all addresses, or those of one interface, without a hand-over. Then reopen the sockets."""
        for entry in self._held_entries():
            if only_interface is None or entry.config.interface == only_interface:
                entry.held = False
        self._open_at = IMMEDIATELY
        self._update_abilities(now)

    def _close_responder(self, interface: str, address_size: int) -> None:
        responder = self._responders.pop((interface, address_size), None)
        if responder is not None:
            responder.close()

    def _close_sockets(self) -> None:
        for responder in self._responders.values():
            responder.close()
        if self._sockets is not None:
            self._sockets.close()
        self._responders = {}
        self._sockets = None
        for peer in self._election.peers.values():
            peer.forget()

    def _handle_request(self, client: StatusConnection, request: VipRequest) -> None:
        """Reply with the status. For "move", also announce the addresses of BGP pools as LEAVING for a while."""
        now = monotonic()
        status = self._status_document(now)
        if request.command == "move":
            self._announcer.hold(until=now + (request.hold_s or 0.0))
        client.reply(ServicesReply(ok=request.command in ("status", "move"), status=status))

    def _status_document(self, now: float) -> ServicesStatus:
        # The addresses of layer 2 pools.
        entries = self._election.entries.values()
        held = _addresses_of(self._held_entries())
        draining = _addresses_of(entry for entry in entries if entry.handed_over and now < entry.drain_until)
        unable = _addresses_of(entry for entry in entries if entry.rank == UNABLE)
        conflicts = {}
        for entry in entries:
            mac = entry.conflicting_mac(now)
            if mac is not None:
                conflicts[entry.config.address] = mac.hex(":")

        # The addresses of BGP pools.
        for address, preference in self._announcer.routes.items():
            if preference == Preference.LEAVING:
                draining.append(address)
            else:
                held.append(address)
        for announced in self.config.announced_addresses:
            if not self._forwarding.can_forward(announced.address):
                unable.append(announced.address)

        forwarding = {
            codec.format_address(address): codec.format_address(node) for address, node in self._rules.forwarded.items()
        }
        silent_peers = [codec.format_address(node) for node, peer in self._election.peers.items() if peer.silent]
        warnings = (self._load_warning, self._link_warning, self._rules.warning, self._announcer.warning)
        return ServicesStatus(
            held=tuple(held),
            draining=tuple(draining),
            unable=tuple(unable),
            conflicts=conflicts,
            forwarding=forwarding,
            silent_peers=tuple(silent_peers),
            key_ids=tuple(key.id for key in self.config.auth.keys),
            send_key_id=self.config.auth.send_key_id or 0,
            sent=self._group.sent,
            received=self._group.received,
            rejected=self._group.rejected,
            warnings=tuple(warning for warning in warnings if warning is not None),
        )


def _is_probe(frame: bytes, address: bytes) -> bool:
    """Return whether a frame is the probe that another node sends before it takes the address."""
    sender_mac = frame[arp.SOURCE_MAC]
    return frame.startswith(arp.probe(sender_mac, address))


def _addresses_of(entries: Iterable[AddressElection]) -> list[str]:
    return [entry.config.address for entry in entries]


def _describe_open_failure(interface: str, error: OSError | Unavailable) -> str:
    cause = error.message if isinstance(error, Unavailable) else f"{interface}: {error.strerror}"
    return f"cannot hold Service addresses: {cause}"
