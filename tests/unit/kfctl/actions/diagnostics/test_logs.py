"""`kfctl logs` for one host, and merged from several hosts."""

import asyncio
import json
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kfctl.actions.diagnostics.logs import Lines, merged
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.system.retry import within

from tests.support.kfctl.logs import log_of, log_queries


@pytest.fixture
def cluster(simulate):
    """Give cp1 and cp2 a log. That of the other hosts is empty, and the workers do not run etcd."""
    cluster = simulate(3, 2)
    logs = {
        "cp1": [(LogLine(1.0, "one"), LogLine(4.0, "four")), (LogLine(5.5, "five"),)],
        "cp2": [(LogLine(2.0, "two"), LogLine(3.0, "three"))],
    }
    for host in cluster.hosts:
        host.answers["log"] = log_of(logs.get(host.name, ()))
    return cluster


def test_lines_of_several_hosts_are_merged_and_prefixed(cluster):
    result = cluster.kfctl("logs etcd")
    assert result.exit_code == 0
    assert result.stdout.splitlines() == ["[cp1] one", "[cp2] two", "[cp2] three", "[cp1] four", "[cp1] five"]
    assert log_queries(cluster.hosts) == dict.fromkeys(("cp1", "cp2", "cp3"), LogQuery("etcd"))


def test_lines_of_one_host_have_no_prefix(cluster):
    result = cluster.kfctl("logs etcd --host=cp1 --tail=5 --since=10m --timestamps -p")
    assert result.stdout.splitlines() == [
        "1970-01-01T00:00:01.000000Z one",
        "1970-01-01T00:00:04.000000Z four",
        "1970-01-01T00:00:05.500000Z five",
    ]
    assert log_queries(cluster.hosts) == {"cp1": LogQuery("etcd", tail=5, since=cluster.now - 600, previous=True)}


def test_json_output_has_one_document_per_line(cluster):
    result = cluster.kfctl("logs etcd --host=cp2 -o json")
    assert json.loads(result.stdout.splitlines()[0]) == {"host": "cp2", "time": 2.0, "text": "two"}


def test_unreadable_host_does_not_hide_other_logs(cluster):
    cluster.stop_agent("cp2")
    message, hint = (
        "cannot read logs: the agent on cp2 is not connected",
        "run `systemctl status kubefort-agent` on cp2",
    )
    result = cluster.kfctl("logs etcd")
    assert (result.exit_code, result.stdout) == (1, "[cp1] one\n[cp1] four\n[cp1] five\n")
    assert result.stderr == f"cp2: {message}; {hint}\n"
    alone = cluster.kfctl("logs etcd --host=cp2")
    assert (alone.exit_code, alone.stderr) == (4, f"error: {message}\n  {hint}\n")


def test_empty_log_is_reported_on_stderr(cluster):
    result = cluster.kfctl("logs kubelet --host=w1")
    assert (result.exit_code, result.stdout) == (0, "")
    assert "kubelet on w1" in result.stderr


def test_invalid_arguments_are_rejected(cluster):
    for arguments, code, words in (
        ("logs coredns", 1, "coredns\n  use one of containerd, etcd, "),
        ("logs etcd -f -p", 2, "--follow and --previous"),
        ("logs etcd --tail=-2", 2, "-2 is not in the range"),
        ("logs etcd --since=soon", 2, "'--since'"),
    ):
        result = cluster.kfctl(arguments)
        assert result.exit_code == code
        assert words in result.stderr


def test_logs_fails_without_hosts(simulate):
    assert "no hosts" in simulate(0, 0).kfctl("logs etcd").stderr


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
