"""The choice of hosts for a support bundle, and hosts that are slow or hostile."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kfctl.actions.diagnostics import support_bundle
from kfctl.api.client import Client
from kubefort.model import document
from kubefort.model.hosts import support
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.status import Facts, NodeStatus
from kubefort.model.hosts.support import SupportPart
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.reports.overview import HostOverview, Overview
from kubefort.model.settings.cluster import Cluster
from kubefort.system import paths
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore

from tests.support import planted
from tests.support.kfctl.cli import Kfctl
from tests.support.kfctl.fake_coordinator import FakeCoordinator


def host(name: str, role: str = "worker", *, connected: bool = True, converged: bool = True) -> HostOverview:
    status = NodeStatus(1, converged, Facts(name, name, "10.0.0.1"))
    return HostOverview(name, role, "10.0.0.1", "node", 1, connected, 1000.0, status, labels={"name": name[:2]})


def part(name: str, text: str) -> tuple[LogLine, ...]:
    return (LogLine(0.0, document.encode(SupportPart(name, text)).decode()),)


@pytest.fixture(autouse=True)
def empty_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(support_bundle, "ROOT", tmp_path)
    monkeypatch.chdir(tmp_path)


def collect(kfctl: Kfctl, *arguments: str) -> tuple[dict[str, str], Any]:
    result = kfctl("support-bundle", "--output-file=out.tar.gz", *arguments)
    assert result.exit_code == 0, result.output
    assert Path("out.tar.gz").stat().st_mode & 0o777 == 0o600
    files = planted.read(Path("out.tar.gz"))
    return files, json.loads(files["index.json"])


@pytest.mark.parametrize(
    ("arguments", "chosen", "problems"),
    [
        ("--max-hosts=4", ["cp1", "sick", "dead0", "dead1"], 1),
        ("ok3 typo", ["ok3"], 1),
        ("--selector=name=si", ["sick"], 0),
        ("--selector=name=no", [], 1),
    ],
)
def test_hosts_are_chosen_and_bounded(
    kfctl: Kfctl, fake: FakeCoordinator, arguments: str, chosen: list[str], problems: int
) -> None:
    hosts = [*(host(f"dead{n}", connected=False) for n in range(30)), *(host(f"ok{n}") for n in range(30))]
    hosts += [host("sick", converged=False), host("cp1", "control-plane")]
    fake.overview = Overview("0.1.0", 1000.0, Cluster("v1.34.3"), tuple(hosts))
    index = collect(kfctl, *arguments.split())[1]
    assert ([each["name"] for each in index["hosts"]], len(index["problems"])) == (chosen, problems)
    assert sorted(each.host for each in fake.requests("ReadLog")) == sorted(chosen)


@pytest.mark.parametrize(("host_timeout", "flags"), [(0.3, ()), (90.0, ("--timeout=3s",))])
def test_slow_and_hostile_hosts_do_not_fail_or_shape_the_archive(
    kfctl: Kfctl, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, host_timeout: float, flags: tuple[str, ...]
) -> None:
    names = ["../up", "endless", "garbage", "slow", *(f"ok{n}" for n in range(12))]
    fake.overview = Overview("0.1.0", 1000.0, Cluster("v1.34.3"), tuple(map(host, names)))
    running, most = set[str](), list[int]()

    async def log(_: Client, name: str, query: LogQuery) -> AsyncIterator[tuple[LogLine, ...]]:
        running.add(name)
        most.append(len(running))
        await asyncio.sleep(0)
        running.remove(name)
        yield part("logs/kubelet.log", "\x1b[2Jstarted\n")
        yield part("../../etc/cron.d/a", "a") + part("/etc/a", "a") + part("logs/../../a", "a")
        while name == "endless":
            yield part("logs/etcd.log", "x" * 9999 + "\n")
        if name == "garbage":
            yield (LogLine(0.0, "{"),)
        await asyncio.sleep(3600 if name == "slow" else 0)

    monkeypatch.setattr(Client, "log", log)
    monkeypatch.setattr(support_bundle, "HOST_TIMEOUT_S", host_timeout)
    monkeypatch.setattr(support, "MAX_HOST_BYTES", 50_000)
    files, index = collect(kfctl, *names, *flags)
    assert {each["name"] for each in index["hosts"] if each["status"] == "partial"} == {"endless", "garbage", "slow"}
    wanted = {f"hosts/{name}/logs/kubelet.log" for name in ("_1", *names[1:])} | {"hosts/endless/logs/etcd.log"}
    assert {name for name in files if not name.startswith("cluster/")} == {"index.json", *wanted}
    assert files["hosts/ok0/logs/kubelet.log"] == "\\x1b[2Jstarted\n"
    assert len(files["hosts/endless/logs/etcd.log"]) <= 50_000
    assert max(most) == support_bundle.AT_ONCE


@pytest.mark.parametrize("arguments", ["--output-file=kept", "--output-file=no/a", "--selector=((", "--local w1"])
def test_bad_arguments_write_nothing(kfctl: Kfctl, arguments: str) -> None:
    Path("kept").write_text("mine")
    assert isinstance(kfctl("support-bundle", *arguments.split()).exception, SystemExit)
    assert (Path("kept").read_text(), [*Path().glob("*.gz")]) == ("mine", [])


def test_host_alone_shows_how_far_a_running_operation_is(tmp_path: Path) -> None:
    database = tmp_path / paths.DATABASE.relative_to("/")
    database.parent.mkdir(parents=True)
    pending = (PhaseState("a", "A"), PhaseState("b", "B"), PhaseState("c", "C"))
    progress = (PhaseState("a", "A", "done"), PhaseState("b", "B", "running", waiting_for="w1"), pending[2])
    with contextlib.closing(SqliteStore(database)) as store:
        records = Records(store)
        for phases in (pending, progress):
            state = OperationState("upgrade-1", "upgrade", "Upgrade", "running", phases)
            records.put_operation(OperationRecord(state, {}))
    (found,) = support_bundle.stored_operations(tmp_path)
    assert document.decode(json.dumps(found), OperationState, "the operation").phases == progress
