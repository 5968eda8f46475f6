"""Reading a component's log in each run mode."""

import asyncio
import gzip
import json
import lzma
import os
import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import docker as sdk
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort.errors import InvalidInput
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model.hosts.log import MAX_LINE_LENGTH, LogLine, LogQuery
from kubefort.model.hosts.spec import Balancer, Node, NodeSpec
from kubefort.model.settings.cluster import Cluster, ComponentSettings, VirtualIP
from kubefort.system.retry import within
from kubefort_agent.core import runmodes
from kubefort_agent.system import journal
from kubefort_agent.system.kubelet import pod_logs
from kubefort_agent.system.log_lines import Log, batches, parse_timestamp
from kubefort_agent.system.runtimes import docker as edge

from tests.support.agent.binaries import FakeBinaries, Reply, Script

NOON = 1769860800.0
"""2026-01-31T12:00:00Z"""


async def texts(portions: Log) -> list[str]:
    return [line.text async for portion in portions for line in portion]


def cri(second: int, text: str, tag: str = "F") -> str:
    return f"2026-01-31T12:00:{second:02}.000000001Z stderr {tag} {text}\n"


class Pods:
    """/var/log/pods of a host with the static pod etcd."""

    def __init__(self, root: Path) -> None:
        self.root, self._clock = root, NOON

    def write(self, name: str, text: str, pod: str = "0123") -> Path:
        """Write a log file with a later modification time than the previous ones."""
        path = self.root / f"var/log/pods/kube-system_etcd-cp1_{pod}/etcd/{name}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())
        self._clock += 10
        os.utime(path, (self._clock, self._clock))
        return path

    def read(self, **query: Any) -> Log:
        return pod_logs.read("etcd", LogQuery("etcd", **query), self.root)


@pytest.fixture
def pods(tmp_path: Path) -> Pods:
    """Three runs: one of an earlier pod, one whose log was rotated twice, and the current one."""
    pods = Pods(tmp_path)
    pods.write("0.log", cri(1, "a"), pod="zzzz")
    pods.write("0.log.20260131-120000.gz", cri(2, "b"))
    pods.write("0.log.20260131-120100", cri(3, "c") + cri(4, "d"))
    pods.write("0.log", cri(5, "e"))
    pods.write("1.log", cri(6, "f") + cri(7, "g"))
    return pods


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({}, "abcdefg"),
        ({"previous": True}, "abcde"),
        ({"previous": True, "tail": 2}, "de"),
        ({"tail": 0}, ""),
        ({"tail": 1}, "g"),
        ({"tail": 4}, "defg"),
        ({"tail": 6}, "bcdefg"),
        ({"tail": 70}, "abcdefg"),
        ({"since": NOON + 5.5}, "fg"),
        ({"since": NOON + 3.5, "tail": 3}, "efg"),
        ({"since": NOON + 5.5, "tail": 3}, "fg"),
    ],
)
async def test_static_pod_log_spans_rotations_and_restarts(pods: Pods, query: dict[str, Any], expected: str) -> None:
    assert "".join(await texts(pods.read(**query))) == expected


async def test_partial_lines_are_joined_and_an_unfinished_line_waits(tmp_path: Path) -> None:
    pods = Pods(tmp_path)
    file = pods.write("0.log", cri(1, "one ", "P") + cri(1, "line", "F") + cri(2, "not yet", "P"))
    output = pods.read(follow=True)
    try:
        assert await within(20, anext(output)) == (LogLine(NOON + 1.000000001, "one line"),)
        with file.open("a") as more:
            more.write(cri(2, " done")[:-1])
            more.flush()
            await asyncio.sleep(0)
            more.write("\nwithout a time\n")
        assert [line.text for line in await within(20, anext(output))] == ["not yet done", "without a time"]
    finally:
        await output.aclose()


async def test_follow_neither_skips_nor_repeats_lines_on_rotation(pods: Pods) -> None:
    log = pod_logs.PodLog("etcd", LogQuery("etcd", tail=1), pods.root)
    assert [line.text for line in log.read_initial()] == ["g"]
    assert list(log.read_new()) == []
    live = pods.root / "var/log/pods/kube-system_etcd-cp1_0123/etcd/1.log"
    with live.open("a") as more:
        more.write(cri(8, "h"))
    live.rename(live.with_name("1.log.20260131-120200"))
    pods.write("1.log", cri(9, "i"))
    assert [line.text for line in log.read_new()] == ["h", "i"]
    rotated = live.with_name("1.log.20260131-120200")
    pods.write("1.log.20260131-120200.gz", rotated.read_text())
    rotated.unlink()
    pods.write("0.log", cri(10, "j"), pod="new")
    assert [line.text for line in log.read_new()] == ["j"]


@settings(max_examples=30, deadline=None)
@given(lengths=st.lists(st.integers(0, 300), max_size=60), tail=st.integers(0, 70), span=st.integers(4, 9))
def test_tail_returns_the_last_lines_for_any_count(
    tmp_path_factory: pytest.TempPathFactory, lengths: list[int], tail: int, span: int
) -> None:
    pods = Pods(tmp_path_factory.mktemp("pods"))
    lines = [f"{number} {'x' * length}" for number, length in enumerate(lengths)]
    pods.write("0.log", "".join(cri(number, line) for number, line in enumerate(lines)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pod_logs, "INITIAL_READ_BYTES", 1 << span)
        found = [line.text for line in pod_logs.PodLog("etcd", LogQuery("etcd", tail=tail), pods.root).read_initial()]
    assert found == lines[len(lines) - min(tail, len(lines)) :]


@pytest.mark.parametrize(
    ("stamp", "expected"),
    [
        ("2026-01-31T12:00:00Z", NOON),
        ("2026-01-31T12:00:00.5Z", NOON + 0.5),
        ("2026-01-31T13:00:00.123456789+01:00", NOON + 0.123456789),
        ("I0131", None),
        ("", None),
    ],
)
def test_timestamps_with_any_number_of_decimals(stamp: str, expected: float | None) -> None:
    assert parse_timestamp(stamp) == expected


def test_batches_are_bounded_by_text_size() -> None:
    lines = [LogLine(0.0, "x" * 1000)] * 200 + [LogLine(0.0, "x" * MAX_LINE_LENGTH)] * 3
    found = list(batches(lines))
    assert [line for portion in found for line in portion] == lines
    assert max(sum(len(line.text) for line in portion) for portion in found) <= (64 << 10) + MAX_LINE_LENGTH


@pytest.fixture
def recorded(binaries: FakeBinaries, tmp_path: Path) -> FakeBinaries:
    """A journal with five entries of etcd.service, a second apart, read by the real journalctl."""
    file = tmp_path / "etcd.journal"
    file.write_bytes(lzma.decompress((Path(__file__).parent / "data/etcd.journal.xz").read_bytes()))
    real = shutil.which("journalctl", path="/usr/bin:/bin")

    def journalctl(argv: list[str]) -> Reply:
        words = [word for word in argv if word != "--follow"]
        return Script(f"exec {real} {shlex.join([f'--file={file}', *words])}")

    binaries.add("journalctl", journalctl)
    return binaries


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({}, ["line 0", "line 1", "line 2", "second", "line 3", "line 4"]),
        ({"tail": 2}, ["line 3", "line 4"]),
        ({"tail": 0}, []),
        ({"since": 1703255650.123456}, ["line 3", "line 4"]),
        ({"since": 1703255650.5, "tail": 1}, ["line 4"]),
    ],
)
async def test_unit_log_is_read_from_the_journal(
    recorded: FakeBinaries, query: dict[str, Any], expected: list[str]
) -> None:
    assert await texts(journal.read("etcd.service", LogQuery("etcd", **query))) == expected
    assert await texts(journal.read("other.service", LogQuery("other", **query))) == []


async def test_previous_unit_log_ends_at_the_latest_start(recorded: FakeBinaries) -> None:
    started_s = time.monotonic() - (time.time() - 1703255649.6)
    recorded.add("systemctl", str(int(started_s * 1e6)))
    assert await texts(journal.read("etcd.service", LogQuery("etcd", previous=True))) == ["line 0", "line 1"]
    assert await texts(journal.read("etcd.service", LogQuery("etcd", previous=True, tail=1))) == ["line 1"]
    assert recorded.calls("systemctl")[0][-1] == "etcd.service"


def entry(message: object) -> str:
    return json.dumps({"__CURSOR": "s=1", "__REALTIME_TIMESTAMP": "5000000", "MESSAGE": message})


async def test_binary_or_oversized_entry_does_not_affect_others(binaries: FakeBinaries) -> None:
    messages = ([104, 255, 105], "x" * 2 * journal.MAX_ENTRY_BYTES, None, "after")
    binaries.add("journalctl", "\n".join(map(entry, messages)))
    assert await texts(journal.read("etcd.service", LogQuery("etcd"))) == ["h\N{REPLACEMENT CHARACTER}i", "after"]


async def test_closing_a_followed_log_stops_journalctl(binaries: FakeBinaries, tmp_path: Path) -> None:
    binaries.add("journalctl", Script(f"echo -n $$ >{tmp_path}/pid; echo '{entry('one')}'; exec /bin/sleep 3600"))
    output = journal.read("etcd.service", LogQuery("etcd", follow=True))
    assert await within(60, anext(output)) == (LogLine(5.0, "one"),)
    assert "--follow" in binaries.calls("journalctl")[0]
    await output.aclose()
    assert not Path("/proc", (tmp_path / "pid").read_text()).exists()


class Engine:
    """A fake Docker with successive containers of one name. Each has log lines at given seconds after noon."""

    def __init__(self, *containers: tuple[int, list[int]]) -> None:
        self.left = list(containers)
        self.containers = self

    def get(self, name: str) -> Any:
        if not self.left:
            raise sdk.errors.NotFound(name)
        self.attrs = {"State": {"StartedAt": f"2026-01-31T12:00:{self.left[0][0]:02}.000000000Z"}}
        return self

    def logs(
        self, *, stream: bool, timestamps: bool, follow: bool, tail: int = -1, since: float = 0.0, until: float = 9e9
    ) -> Any:
        assert stream
        assert timestamps
        seconds = [second for second in self.left[0][1] if since <= NOON + second < until]
        chosen = seconds[len(seconds) - tail :] if tail >= 0 else seconds
        if follow:
            self.left.pop(0)  # the container exits and the next one takes its name
        return (f"2026-01-31T12:00:{second:02}.000000000Z line {second}\n".encode() for second in chosen)

    def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({}, [1, 2, 5, 6]),
        ({"tail": 2}, [5, 6]),
        ({"tail": 0}, []),
        ({"since": NOON + 2}, [5, 6]),
        ({"previous": True}, [1, 2]),
        ({"previous": True, "tail": 1}, [2]),
    ],
)
async def test_container_log_is_read_from_docker(
    monkeypatch: pytest.MonkeyPatch, query: dict[str, Any], expected: list[int]
) -> None:
    monkeypatch.setattr(sdk, "from_env", lambda **_: Engine((4, [1, 2, 5, 6])))
    found = await texts(edge.log("kubefort-etcd", LogQuery("etcd", **query)))
    assert found == [f"line {second}" for second in expected]


async def test_follow_continues_with_the_replacement_container(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = Engine((1, [1, 2, 3]), (5, [5, 6]))
    monkeypatch.setattr(sdk, "from_env", lambda **_: engine)
    monkeypatch.setattr(edge, "RETRY_INTERVAL_S", 0.0)
    output = edge.log("kubefort-etcd", LogQuery("etcd", follow=True, tail=1))
    found = [await within(20, anext(output)) for _ in range(3)]
    assert [line.text for portion in found for line in portion] == ["line 3", "line 5", "line 6"]
    await output.aclose()


def spec(role: Any = "control-plane", **cluster: Any) -> NodeSpec:
    return NodeSpec(1, Cluster("v1.36.2", **cluster), Node("cp1", "192.0.2.1", role), "node")


def test_run_modes_by_role() -> None:
    components = {"etcd": ComponentSettings("docker"), "haproxy": ComponentSettings("systemd")}
    plane = spec(components=components, vip=VirtualIP("192.0.2.100"))
    assert run_modes(plane) == {
        "etcd": "docker",
        "kube-apiserver": "static-pod",
        "kube-controller-manager": "static-pod",
        "kube-scheduler": "static-pod",
        **dict.fromkeys(("containerd", "kubelet", "kubefort-agent", "kubefort-vip"), "systemd"),
    }
    worker = NodeSpec(1, plane.cluster, Node("w1", "192.0.2.2", "worker"), "node", balancer=Balancer("haproxy", 1, ()))
    assert set(run_modes(worker)) == {"haproxy", "containerd", "kubelet", "kubefort-agent"}


async def test_log_source_depends_on_the_run_mode(
    pods: Pods, recorded: FakeBinaries, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sdk, "from_env", lambda **_: Engine((1, [1])))
    expected = {"static-pod": "a", "systemd": "line 0", "docker": "line 1"}
    for mode, first in expected.items():
        components = {"etcd": ComponentSettings(mode)}  # type: ignore[arg-type]
        output = await texts(runmodes.log(spec(components=components), LogQuery("etcd"), pods.root))
        assert output[0] == first, mode
    with pytest.raises(InvalidInput, match=r"cp1 .* kube-proxy"):
        runmodes.log(spec(), LogQuery("kube-proxy"), pods.root)
