"""`kfctl logs`: one host's log, several hosts' as one."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kfctl.actions.logs import Lines, merged
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.cluster import Cluster
from kubefort.model.log import LogLine, LogQuery
from kubefort.model.overview import HostOverview, Overview
from kubefort.system.retry import within

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator


def host(name: str, *components: str) -> HostOverview:
    modes = dict.fromkeys((*components, "kubelet"), "systemd")
    return HostOverview(name, "control-plane", "10.0.0.1", "node", 3, True, run_modes=modes)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def cluster(fake: FakeCoordinator) -> None:
    """cp1 and cp2 with etcd, w1 without."""
    hosts = (host("cp1", "etcd"), host("cp2", "etcd"), host("w1"))
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.36.2"), hosts)
    fake.logs = {
        "cp1": [(LogLine(1.0, "one"), LogLine(4.0, "four")), (LogLine(5.5, "five"),)],
        "cp2": [(LogLine(2.0, "two"), LogLine(3.0, "three"))],
    }


def asked(fake: FakeCoordinator) -> dict[str, LogQuery]:
    return {each.host: document.decode(each.query, LogQuery, "query") for each in fake.requests("ReadLog")}


def test_several_hosts_lines_come_in_order_with_the_host_before_them(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    said = kfctl("logs", "etcd")
    assert said.exit_code == 0
    assert said.stdout.splitlines() == ["[cp1] one", "[cp2] two", "[cp2] three", "[cp1] four", "[cp1] five"]
    assert asked(fake) == {"cp1": LogQuery("etcd"), "cp2": LogQuery("etcd")}


def test_one_host_s_lines_stand_for_themselves(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    said = kfctl("logs", "etcd", "--host=cp1", "--tail=5", "--since=10m", "--timestamps", "-p")
    assert said.stdout.splitlines() == [
        "1970-01-01T00:00:01.000000Z one",
        "1970-01-01T00:00:04.000000Z four",
        "1970-01-01T00:00:05.500000Z five",
    ]
    assert asked(fake) == {"cp1": LogQuery("etcd", tail=5, since=400.0, previous=True)}


def test_for_programs_each_line_is_a_document(kfctl: Kfctl) -> None:
    said = kfctl("logs", "etcd", "--host=cp2", "-o", "json")
    assert json.loads(said.stdout.splitlines()[0]) == {"host": "cp2", "time": 2.0, "text": "two"}


def test_a_host_that_cannot_be_read_hides_no_other(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.failures["ReadLog cp2"] = Refused("the agent of cp2 is not connected", "look at it")
    said = kfctl("logs", "etcd")
    assert (said.exit_code, said.stdout) == (1, "[cp1] one\n[cp1] four\n[cp1] five\n")
    assert said.stderr == "cp2: the agent of cp2 is not connected; look at it\n"
    alone = kfctl("logs", "etcd", "--host=cp2")
    assert (alone.exit_code, alone.stderr) == (1, "error: the agent of cp2 is not connected\n  look at it\n")


def test_silence_is_told(kfctl: Kfctl) -> None:
    said = kfctl("logs", "kubelet", "--host=w1")
    assert (said.exit_code, said.stdout) == (0, "")
    assert said.stderr == "kubelet said nothing on w1 that was asked for\n"


@pytest.mark.parametrize(
    ("typed", "code", "words"),
    [
        ("logs coredns", 1, "no host has a component coredns\n  there are etcd, kubelet; pods are kubectl's"),
        ("logs etcd -f -p", 2, "--follow and --previous"),
        ("logs etcd --tail=-2", 2, "-2 is not in the range"),
        ("logs etcd --since=soon", 2, "'--since'"),
    ],
)
def test_what_makes_no_sense_is_refused(kfctl: Kfctl, typed: str, code: int, words: str) -> None:
    said = kfctl(*typed.split())
    assert said.exit_code == code
    assert words in said.stderr


def test_without_hosts_there_are_no_logs(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = msgspec.structs.replace(fake.overview, hosts=())
    assert "there are no hosts yet" in kfctl("logs", "etcd").stderr


async def portioned(lines: Lines, size: int) -> AsyncIterator[Lines]:
    for begin in range(0, len(lines), size):
        yield lines[begin : begin + size]


@given(
    times=st.dictionaries(st.sampled_from("abc"), st.lists(st.integers(0, 50).map(float), max_size=20)),
    size=st.integers(1, 7),
)
async def test_logs_that_end_are_merged_by_time_whole(times: dict[str, list[float]], size: int) -> None:
    logs = {name: tuple(LogLine(time, f"{name}{n}") for n, time in enumerate(sorted(t))) for name, t in times.items()}
    found = [pair async for pair in merged({name: portioned(lines, size) for name, lines in logs.items()}, None)]
    assert [line.time for _, line in found] == sorted(time for some in times.values() for time in some)
    for name, lines in logs.items():
        assert tuple(line for whose, line in found if whose == name) == lines


async def test_a_silent_host_does_not_hold_up_the_others() -> None:
    speak = asyncio.Event()

    async def silent() -> AsyncIterator[Lines]:
        await speak.wait()
        yield (LogLine(2.0, "late"),)
        await asyncio.Event().wait()

    many = tuple(LogLine(float(n), str(n)) for n in range(500))
    lines = merged({"a": portioned(many, 1), "b": silent()}, 0.05)

    async def read(count: int) -> list[str]:
        return [(await anext(lines))[1].text for _ in range(count)]

    assert await within(20, read(499)) == [str(n) for n in range(499)]  # not 0.05 s for each
    speak.set()
    assert set(await within(20, read(2))) == {"499", "late"}
    await lines.aclose()
