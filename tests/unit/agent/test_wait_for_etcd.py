"""A member starts when those before it serve, or when waiting for them shows nothing."""

import math
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort_agent import wait_for_etcd
from kubefort_agent.wait_for_etcd import CLIENT_PORT, LIMIT_PER_MEMBER_S, OFF_AFTER_S, PEER_PORT, MemberState

from tests.support.servers.ca import CertificateAuthority

ORDER = ("a", "b", "c")
Timeline = Callable[[float], MemberState]


def serves_at(moment: float, before: MemberState = MemberState.STARTING) -> Timeline:
    return lambda now: MemberState.SERVING if now >= moment else before


def boots_late(now: float) -> MemberState:
    return MemberState.SILENT if now < 2 else serves_at(9)(now)


OFF = serves_at(math.inf, MemberState.SILENT)
BROKEN = serves_at(math.inf)
EXPIRED = serves_at(math.inf, MemberState.UNKNOWN)
UP = serves_at(0)


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(wait_for_etcd, "time", clock)
    return clock


@pytest.mark.parametrize(
    ("own", "a", "b", "quorum", "expected_s"),
    [
        ("c", UP, UP, UP, 0),
        ("b", serves_at(5), BROKEN, BROKEN, 5),
        ("b", boots_late, BROKEN, BROKEN, 9),
        ("c", serves_at(4), serves_at(7), serves_at(8), 8),
        ("c", OFF, UP, BROKEN, OFF_AFTER_S),
        ("c", OFF, OFF, BROKEN, 2 * OFF_AFTER_S),
        ("c", EXPIRED, EXPIRED, BROKEN, 0),
        ("b", BROKEN, BROKEN, BROKEN, LIMIT_PER_MEMBER_S),
        ("c", BROKEN, serves_at(18), BROKEN, 2 * LIMIT_PER_MEMBER_S),
        ("c", UP, UP, BROKEN, 2 * LIMIT_PER_MEMBER_S),
    ],
)
def test_when_a_member_starts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    clock: Clock,
    own: str,
    a: Timeline,
    b: Timeline,
    quorum: Timeline,
    expected_s: float,
) -> None:
    pki = tmp_path / "etc/kubernetes/pki/etcd"
    pki.mkdir(parents=True)
    ca = CertificateAuthority()
    (pki / "ca.crt").write_bytes(ca.certificate)
    ca.issue("peer").write(pki, "peer")
    timelines = {("a", PEER_PORT): a, ("b", PEER_PORT): b, ("b", CLIENT_PORT): quorum}
    monkeypatch.setattr(wait_for_etcd, "ask", lambda _, __, member, ___: timelines[member](clock.now))

    wait_for_etcd.wait(own, ORDER, tmp_path)

    assert clock.now == pytest.approx(expected_s, abs=0.25)


def test_a_host_without_its_certificates_does_not_wait(tmp_path: Path, clock: Clock) -> None:
    wait_for_etcd.wait("c", ORDER, tmp_path)
    assert clock.now == 0
