"""What the agent reports about the real BIRD, with real FRR as its peer."""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.hosts.status import BgpFailure, BgpSession, BgpStatus
from kubefort.model.network.bgp import CONTROL_SOCKET, Bgp, BgpPeer, Preference
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.bgp import session_status
from kubefort_agent.features.logs import support
from kubefort_agent.system import Host

from tests.support.bgp.fabric import Fabric, Router, Speaker
from tests.support.netns.hosts import wait_for
from tests.support.netns.switch import inside

API, SERVICE, API6 = "192.0.2.10/32", "198.51.100.1/32", "2001:db8::10/128"
STORED, PASSWORD = f"stored:{'0' * 32}", "correct-horse"


class Agent(StatusReporter):
    """Starts BIRD on a host, and watches it from the host's namespace. `history` has each status that would be sent."""

    def __init__(self, host: Speaker, root: Path, peers: tuple[BgpPeer, ...]) -> None:
        super().__init__("host", root)
        self.host, self.root, self.history, self.polls = host, root, list[BgpStatus](), 0
        self._peers, self._files, self._stop = peers, Host(root), threading.Event()
        socket = self._files.path(CONTROL_SOCKET)
        socket.parent.mkdir(parents=True)
        socket.symlink_to(host.socket)
        host.bird(Bgp(65010, peers), PASSWORD)
        self._thread = threading.Thread(target=inside, args=(host.namespace, lambda: asyncio.run(self._watch())))
        self._thread.start()

    async def _watch(self) -> None:
        watch = session_status.BgpWatcher(Scope(self._files, self, lambda: None))
        while not self._stop.is_set():
            await watch.poll(self.host.node(), self._peers, "2001:db8::10")
            self.polls += 1
            await asyncio.sleep(0.2)

    def publish(self, **fields: Any) -> None:
        status = fields["bgp"]
        if status is not None and [status] != self.history[-1:]:
            self.history.append(status)

    def close(self) -> None:
        self._stop.set()
        self._thread.join()

    def wait(self, wanted: Callable[[BgpStatus], object]) -> BgpStatus:
        try:
            found: BgpStatus = wait_for(lambda: next(filter(wanted, self.history[-1:]), None), "a status", 60)
        except AssertionError as error:
            raise AssertionError(f"{self.host.address} reported {self.history}") from error
        return found

    def fails_with(self, failure: BgpFailure) -> BgpSession:
        return self.wait(lambda status: [each.failure for each in status.sessions] == [failure]).sessions[0]


class Rack:
    def __init__(self, stack: contextlib.ExitStack, directory: Path, major: int) -> None:
        self._major = major
        self._stack, self._directory, self._fabric = stack, directory, stack.enter_context(Fabric())
        self.router: Router = self._fabric.router(bfd=False)
        self.router.configure("no bgp listen range 10.99.1.0/24 peer-group hosts")
        self.router.inside("nft", "add table inet t; add chain inet t in { type filter hook input priority 0; }")

    def agent(self, *neighbor: str, peers: tuple[BgpPeer, ...] = (), drop: str = "") -> Agent:
        """Add a host. The router has the lines `neighbor` for it, and drops its packets that match `drop`."""
        host, peers = self._fabric.host(self.router, bird=self._major), peers or (self.router.peer(),)
        address = host.address6 if ":" in peers[0].address else host.address
        if drop:
            self.drop(f"ip saddr {address} {drop}")
        if neighbor:
            self.router.configure(*(f"neighbor {address} {line}" for line in (*neighbor, "timers connect 2")))
        agent = Agent(host, self._directory / str(host.number), peers)
        self._stack.callback(agent.close)
        return agent

    def drop(self, match: str) -> None:
        self.router.inside("nft", f"add rule inet t in {match} drop")


@pytest.fixture(params=[2, pytest.param(3, marks=pytest.mark.slow)], ids="BIRD{}".format)
def rack(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Rack]:
    with contextlib.ExitStack() as stack:
        yield Rack(stack, tmp_path, request.param)


def test_sessions_and_announcements_of_both_families_are_reported_once(rack: Rack) -> None:
    peers = (rack.router.peer(bfd=True, password_file=STORED), rack.router.peer(ipv6=True))
    agent = rack.agent("remote-as 65010", "bfd", f"password {PASSWORD}", peers=peers)
    agent.host.announce(API)
    agent.host.announce(SERVICE, Preference.REDUCED)
    agent.host.announce(API6)
    status = agent.wait(lambda status: len(status.announced) == 3 and status.sessions[0].bfd == "up")
    assert (status.normal, status.reduced, status.leaving) == ((API6, API), (SERVICE,), ())  # the virtual IP first
    assert [(s.peer, s.source, s.state, s.local_as, s.peer_as, s.bfd, s.exported) for s in status.sessions] == [
        (rack.router.address, agent.host.address, "established", 65010, 65001, "up", 2),
        (rack.router.address6, agent.host.address6, "established", 65010, 65001, "", 1),
    ]
    polls = agent.polls
    wait_for(lambda: agent.polls > polls + 5, "more polls")
    assert agent.history[-1] is status
    bundled = "\n".join(asyncio.run(support._HostCollector(agent.root, 0.0, 0).bgp())[0])
    assert (rack.router.address in bundled, PASSWORD in bundled) == (True, False)

    agent.host.announce(API, Preference.LEAVING)
    agent.host.announce(SERVICE, None)
    agent.wait(lambda status: (status.normal, status.reduced, status.leaving) == ((API6,), (), (API,)))

    agent.host.signal_daemon(signal.SIGSTOP)
    assert agent.wait(lambda status: status.unknown).announces("192.0.2.10")
    agent.host.signal_daemon(signal.SIGKILL)
    agent.wait(lambda status: status == BgpStatus())


@pytest.mark.slow
def test_each_mistake_is_named_and_stays_the_same(rack: Rack) -> None:
    router, known, other = rack.router, "remote-as 65010", "password another"
    signed, signed6 = (router.peer(password_file=STORED),), (router.peer(ipv6=True, password_file=STORED),)
    closed = "tcp dport 179"
    cases = [
        (BgpFailure.LOCAL_AS, rack.agent("remote-as 65099")),
        (BgpFailure.PEER_AS, rack.agent(known, peers=(BgpPeer(router.address, 65099),))),
        (BgpFailure.NO_ANSWER, rack.agent(known, other, peers=signed)),
        (BgpFailure.NO_ANSWER, rack.agent(known, other, peers=signed6)),
        (BgpFailure.NO_ANSWER, rack.agent(known, other)),
        (BgpFailure.NO_ANSWER, rack.agent(known, "passive", peers=signed)),
        (BgpFailure.NO_ANSWER, rack.agent(known, "passive", drop=closed)),
        (BgpFailure.REJECTED, rack.agent()),
        (BgpFailure.NO_ANSWER, rack.agent(peers=signed)),
        (BgpFailure.REJECTED, rack.agent(known, "shutdown")),
        (BgpFailure.UNREACHABLE, rack.agent(peers=(BgpPeer("10.99.1.200", 65001),))),
        # Linux does not report a failed neighbor discovery to a socket that is bound to an interface, as BIRD's is.
        (BgpFailure.NO_ANSWER, rack.agent(peers=(BgpPeer("fd99:1::200", 65001),))),
        (BgpFailure.REFUSED, rack.agent(peers=(BgpPeer("10.99.1.11", 65001),))),
        (BgpFailure.NOT_ADJACENT, rack.agent(peers=(BgpPeer("10.99.2.1", 65001),))),
    ]
    both = rack.agent("remote-as 65099", peers=(BgpPeer(router.address, 65099),))
    for failure, agent in cases:
        session = agent.fails_with(failure)
        assert session.evidence
        assert session.source in (
            ("",) if failure == BgpFailure.NOT_ADJACENT else (agent.host.address, agent.host.address6)
        )
    both.wait(lambda status: {each.failure for each in status.sessions} & {BgpFailure.LOCAL_AS, BgpFailure.PEER_AS})
    reports = [len(agent.history) for _, agent in cases], len(both.history)

    no_bfd = rack.agent(known, peers=(router.peer(bfd=True),))
    no_bfd.wait(lambda status: [(each.state, each.bfd) for each in status.sessions] == [("established", "down")])
    assert ([len(agent.history) for _, agent in cases], len(both.history)) == reports
    for failure, agent in cases:  # the only other cause on the way is the one that admits the doubt
        named = {each.failure for status in agent.history for each in status.sessions}
        assert named <= {None, failure, BgpFailure.NO_ANSWER}

    wrong_as = cases[0][1]
    router.configure(f"neighbor {wrong_as.host.address} {known}")
    assert wrong_as.wait(lambda status: status.established).sessions[0].failure is None


@pytest.mark.slow
def test_a_router_that_goes_silent_or_shuts_the_session_down_is_not_blamed_on_the_password(rack: Rack) -> None:
    peers = (rack.router.peer(bfd=True),)
    silent, shut = (rack.agent("remote-as 65010", "bfd", "passive", peers=peers) for _ in range(2))
    for agent in (silent, shut):
        agent.host.announce(API)
        agent.wait(lambda status: status.announced and status.sessions[0].bfd == "up")
    rack.drop(f"ip saddr {silent.host.address}")
    rack.router.configure(f"neighbor {shut.host.address} shutdown")
    silent.fails_with(BgpFailure.TIMED_OUT)
    shut.fails_with(BgpFailure.SHUT_DOWN)
    polls = silent.polls
    wait_for(lambda: silent.polls > polls + 50, "more polls than fit into SILENT_S", 60)
    for agent, failure in ((silent, BgpFailure.TIMED_OUT), (shut, BgpFailure.SHUT_DOWN)):
        assert {each.failure for status in agent.history for each in status.sessions} == {None, failure}
        assert agent.history[-1].announced == ()
        assert agent.events[-1].reason == "BgpSessionLost"
