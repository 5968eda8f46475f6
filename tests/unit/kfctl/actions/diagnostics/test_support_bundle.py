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
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort.system import paths
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import OperationRecord
from kubefort_coordinator.core.state.store.sqlite import SqliteStore
from msgspec.structs import replace

from tests.support import planted
from tests.support.kfctl import calls
from tests.support.kfctl.logs import log_of
from tests.support.kfctl.overviews import queried


def worker(name: str) -> HostOverview:
    status = NodeStatus(1, True, Facts(name, name, "10.0.0.1"))
    return HostOverview(name, "worker", "10.0.0.1", "node", 1, True, 1000.0, status)


def part(name: str, text: str) -> tuple[LogLine, ...]:
    return (LogLine(0.0, document.encode(SupportPart(name, text)).decode()),)


@pytest.fixture(autouse=True)
def empty_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(support_bundle, "ROOT", tmp_path)
    monkeypatch.chdir(tmp_path)


def collect(cluster, *arguments: str) -> tuple[dict[str, str], Any]:
    result = cluster.kfctl_on("coordinator", "support-bundle", "--output-file=out.tar.gz", *arguments)
    assert result.exit_code == 0, result.output
    assert Path("out.tar.gz").stat().st_mode & 0o777 == 0o600
    files = planted.read(Path("out.tar.gz"))
    Path("out.tar.gz").unlink()
    return files, json.loads(files["index.json"])


def test_hosts_are_chosen_and_bounded(simulate):
    workers = ("dead0", "dead1", "dead2", "ok0", "ok1", "sick")
    entries = [HostEntry(name, "worker", labels={"name": name[:2]}) for name in workers]
    cluster = simulate(hosts=(HostEntry("cp1", "control-plane"), *entries))
    for host in cluster.hosts:
        host.answers["log"] = log_of([part("logs/kubelet.log", "started\n")])
    cluster.host("sick").edit_status = lambda _, status: replace(status, converged=False)
    cluster.stop_agent(*workers[:3])
    cluster.wait(15)
    for arguments, chosen, problems in (
        ("--max-hosts=4", ["cp1", "sick", "dead0", "dead1"], 1),
        ("ok1 typo", ["ok1"], 1),
        ("--selector=name=si", ["sick"], 0),
        ("--selector=name=no", [], 1),
    ):
        requests = calls.record(cluster, "ReadLog")
        files, index = collect(cluster, *arguments.split())
        assert ([each["name"] for each in index["hosts"]], len(index["problems"])) == (chosen, problems)
        assert sorted(request.host for request in requests) == sorted(chosen)
        sent = {name.split("/")[1] for name in files if name.endswith("/logs/kubelet.log")}
        assert sent == set(chosen) - set(workers[:3])


@pytest.mark.parametrize("flags", [(), ("--timeout=3s",)])
def test_slow_and_hostile_hosts_do_not_fail_or_shape_the_archive(cluster, monkeypatch, flags):
    """The coordinator is hostile too: a real one lets no such name or stream through."""
    names = ["../up", "endless", "garbage", "slow", *(f"ok{n}" for n in range(12))]
    calls.answer_with(cluster, queried(Overview("0.1.0", 1000.0, Cluster("v1.34.3"), tuple(map(worker, names)))))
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
    monkeypatch.setattr(support, "MAX_HOST_BYTES", 50_000)
    began = cluster.now
    files, index = collect(cluster, *names, *flags)
    assert cluster.now - began == pytest.approx(3 if flags else support_bundle.HOST_TIMEOUT_S, abs=1)
    assert {each["name"] for each in index["hosts"] if each["status"] == "partial"} == {"endless", "garbage", "slow"}
    wanted = {f"hosts/{name}/logs/kubelet.log" for name in ("_1", *names[1:])} | {"hosts/endless/logs/etcd.log"}
    assert {name for name in files if not name.startswith("cluster/")} == {"index.json", *wanted}
    assert files["hosts/ok0/logs/kubelet.log"] == "\\x1b[2Jstarted\n"
    assert len(files["hosts/endless/logs/etcd.log"]) <= 50_000
    assert max(most) == support_bundle.AT_ONCE


def test_bad_arguments_write_nothing(cluster):
    Path("kept").write_text("mine")
    for arguments in ("--output-file=kept", "--output-file=no/a", "--selector=((", "--local w1"):
        assert cluster.kfctl_on("coordinator", "support-bundle", *arguments.split()).exit_code != 0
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
