"""`kfctl logs` for one host, and merged from several hosts."""

import asyncio
import json
from collections.abc import AsyncIterator

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kfctl.actions.diagnostics.logs import Lines, merged
from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.system.retry import within

from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator


def host(name: str, *components: str) -> HostOverview:
    modes = dict.fromkeys((*components, "kubelet"), "systemd")
    return HostOverview(name, "control-plane", "10.0.0.1", "node", 3, True, run_modes=modes)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def cluster(fake: FakeCoordinator) -> None:
    """Give cp1 and cp2 etcd logs. w1 does not run etcd."""
    hosts = (host("cp1", "etcd"), host("cp2", "etcd"), host("w1"))
    fake.overview = Overview("9.9.9", 1000.0, Cluster("v1.36.2"), hosts)
    fake.logs = {
        "cp1": [(LogLine(1.0, "one"), LogLine(4.0, "four")), (LogLine(5.5, "five"),)],
        "cp2": [(LogLine(2.0, "two"), LogLine(3.0, "three"))],
    }


def asked(fake: FakeCoordinator) -> dict[str, LogQuery]:
    return {each.host: document.decode(each.query, LogQuery, "query") for each in fake.requests("ReadLog")}


def test_lines_of_several_hosts_are_merged_and_prefixed(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("logs", "etcd")
    assert result.exit_code == 0
    assert result.stdout.splitlines() == ["[cp1] one", "[cp2] two", "[cp2] three", "[cp1] four", "[cp1] five"]
    assert asked(fake) == {"cp1": LogQuery("etcd"), "cp2": LogQuery("etcd")}


def test_lines_of_one_host_have_no_prefix(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    result = kfctl("logs", "etcd", "--host=cp1", "--tail=5", "--since=10m", "--timestamps", "-p")
    assert result.stdout.splitlines() == [
        "1970-01-01T00:00:01.000000Z one",
        "1970-01-01T00:00:04.000000Z four",
        "1970-01-01T00:00:05.500000Z five",
    ]
    assert asked(fake) == {"cp1": LogQuery("etcd", tail=5, since=400.0, previous=True)}


def test_json_output_has_one_document_per_line(kfctl: Kfctl) -> None:
    result = kfctl("logs", "etcd", "--host=cp2", "-o", "json")
    assert json.loads(result.stdout.splitlines()[0]) == {"host": "cp2", "time": 2.0, "text": "two"}


def test_unreadable_host_does_not_hide_other_logs(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.failures["ReadLog cp2"] = Refused("the agent of cp2 is not connected", "check the agent")
    result = kfctl("logs", "etcd")
    assert (result.exit_code, result.stdout) == (1, "[cp1] one\n[cp1] four\n[cp1] five\n")
    assert result.stderr == "cp2: the agent of cp2 is not connected; check the agent\n"
    alone = kfctl("logs", "etcd", "--host=cp2")
    assert (alone.exit_code, alone.stderr) == (1, "error: the agent of cp2 is not connected\n  check the agent\n")


def test_empty_log_is_reported_on_stderr(kfctl: Kfctl) -> None:
    result = kfctl("logs", "kubelet", "--host=w1")
    assert (result.exit_code, result.stdout) == (0, "")
    assert "kubelet on w1" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("logs coredns", 1, "coredns\n  use one of etcd, kubelet"),
        ("logs etcd -f -p", 2, "--follow and --previous"),
        ("logs etcd --tail=-2", 2, "-2 is not in the range"),
        ("logs etcd --since=soon", 2, "'--since'"),
    ],
)
def test_invalid_arguments_are_rejected(kfctl: Kfctl, arguments: str, code: int, words: str) -> None:
    result = kfctl(*arguments.split())
    assert result.exit_code == code
    assert words in result.stderr


def test_logs_fails_without_hosts(kfctl: Kfctl, fake: FakeCoordinator) -> None:
    fake.overview = msgspec.structs.replace(fake.overview, hosts=())
    assert "no hosts" in kfctl("logs", "etcd").stderr


async def batched(lines: Lines, size: int) -> AsyncIterator[Lines]:
    for begin in range(0, len(lines), size):
        yield lines[begin : begin + size]


@given(
    times=st.dictionaries(st.sampled_from("abc"), st.lists(st.integers(0, 50).map(float), max_size=20)),
    size=st.integers(1, 7),
)
async def test_finite_logs_are_merged_completely_in_time_order(times: dict[str, list[float]], size: int) -> None:
    logs = {name: tuple(LogLine(time, f"{name}{n}") for n, time in enumerate(sorted(t))) for name, t in times.items()}
    found = [pair async for pair in merged({name: batched(lines, size) for name, lines in logs.items()}, None)]
    assert [line.time for _, line in found] == sorted(time for some in times.values() for time in some)
    for name, lines in logs.items():
        assert tuple(line for whose, line in found if whose == name) == lines


async def test_idle_host_does_not_block_the_others() -> None:
    speak = asyncio.Event()

    async def silent() -> AsyncIterator[Lines]:
        await speak.wait()
        yield (LogLine(2.0, "late"),)
        await asyncio.Event().wait()

    many = tuple(LogLine(float(n), str(n)) for n in range(500))
    lines = merged({"a": batched(many, 1), "b": silent()}, 0.05)

    async def read(count: int) -> list[str]:
        return [(await anext(lines))[1].text for _ in range(count)]

    assert await within(20, read(499)) == [str(n) for n in range(499)]  # not 0.05 s for each
    speak.set()
    assert set(await within(20, read(2))) == {"499", "late"}
    await lines.aclose()
