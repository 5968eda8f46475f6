"""The replies of BIRD 2.0.12 and 3.1.8, recorded from their control sockets."""

from pathlib import Path

import pytest
from kubefort.model.hosts.status import BgpStatus
from kubefort.model.network.bgp import BgpPeer, Preference
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.bgp import bird_socket, session_status
from kubefort_agent.system import Host

from tests.support.agent.specs import CP1
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.parametrize("major", [2, 3])


def reply(major: int, name: str) -> str:
    return (REPOSITORY / f"tests/data/bird/{name}-{major}.txt").read_text()


def test_sessions_and_routes_are_read(major: int) -> None:
    sessions = bird_socket.sessions(reply(major, "protocols"))
    assert {(each.peer, each.phase, each.local_as, each.peer_as, each.exported) for each in sessions} == {
        ("10.99.1.1", "established", 65010, 65001, 4),
        ("10.7.0.1", "idle", 65010, 65002, 0),
    }
    assert bird_socket.routes(reply(major, "routes")) == {
        "10.244.1.0/24": Preference.NORMAL,
        "192.0.2.10/32": Preference.NORMAL,
        "192.0.2.11/32": Preference.REDUCED,
        "192.0.2.12/32": Preference.LEAVING,
    }
    assert bird_socket.routes("\n") == {}


def test_another_format_is_an_error(major: int) -> None:
    routes, protocols = reply(major, "routes"), reply(major, "protocols")
    for text in (routes.replace("metric", "cost"), routes.replace("/32", ""), "No valid tables\n"):
        with pytest.raises(bird_socket.Unreadable):
            bird_socket.routes(text)
    for word in ("Name", "BGP state", "Established", "Neighbor address", "Neighbor AS", "Export "):
        with pytest.raises(bird_socket.Unreadable):
            bird_socket.sessions(protocols.replace(word, "Other"))


async def test_a_lasting_error_is_reported(major: int, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    replies, now, seen = {"protocols": reply(major, "protocols"), "route": "No valid tables\n"}, 0.0, list[BgpStatus]()

    async def ask(_: Path, command: str) -> str:
        return replies[command.split()[1]]

    monkeypatch.setattr(bird_socket, "ask", ask)
    monkeypatch.setattr(StatusReporter, "publish", lambda _, bgp: seen.append(bgp))
    watch, peers = (
        session_status.BgpWatcher(Scope(host, StatusReporter("cp1", host.root), lambda: None, clock=lambda: now)),
        [BgpPeer("10.99.1.1", 1)],
    )
    await watch.poll(CP1, peers)
    assert seen[-1] == BgpStatus(unknown=True)
    now = session_status.SETTLE_S
    await watch.poll(CP1, peers)
    assert (bool(seen[-1].unreadable), seen[-1].unknown, seen[-1].announced) == (True, True, ())
    replies["route"] = reply(major, "routes")
    await watch.poll(CP1, peers)
    assert (seen[-1].unreadable, seen[-1].leaving) == ("", ("192.0.2.12/32",))
