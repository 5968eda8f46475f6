"""The tables of results, from the JSON that the benchmarks themselves print for made-up measurements."""

import json
import re
from typing import Any, cast

import pytest

from tests.bench import blackout, bootstrap, busy, dead_host, idle, tenant, upgrade
from tests.bench.rollouts import judge
from tests.lab import Host
from tests.support.cluster.dead_host import API, Loss
from tests.support.cluster.tenant_watch import Window
from tests.tools import bench_record, bench_tables
from tests.tools.bench_tables import BENCHMARKS, Measurement

Recorded = dict[str, Measurement]


def losses(*gaps: float) -> list[Loss]:
    """Return the loss of a worker, and of the leader. The `kubernetes` Service takes 10 s longer than DNS."""
    hosts = zip(("w1", "cp1"), ([], ["etcd"]), gaps, strict=True)
    return [Loss(name, leads, {"dns": gap, API: gap + 10}, 11.0) for name, leads, gap in hosts]


@pytest.fixture
def recorded(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Recorded:
    for name in ("BENCH_ONLY", "BENCH_ROUNDS"):
        monkeypatch.delenv(name, raising=False)
    bootstrapped = {"ours": 61.0, "cpu_s": 110.0, "without_probe_s": 60.0, "floor_s": 30.0}
    back_s = {4: {"api_server": 6.0, "pod": 9.0}}
    usage = {"cp1": 85.0, "w1": 65.0}
    recoveries = {"static-pod": [blackout.Recovery(26.0, 40.0)], "systemd": [blackout.Recovery(20.0, 30.0)]}
    floors = {"static-pod": [blackout.Recovery(22.0, 45.0)], "systemd": [blackout.Recovery(15.0, 35.0)]}
    fakes: list[tuple[object, str, Any]] = [
        (upgrade, "ours", lambda _: upgrade.Result(200.0, 1, {"api": 1000, "dns": 500}, {"api": 0, "dns": 2}, 0, 0, 2)),
        (upgrade, "peer", lambda: upgrade.Result(600.0, 1, {"api": 9000}, {"api": 1200}, 0, 0, 2)),
        (dead_host, "measure_kubefort", lambda: dead_host.Measured(losses(8.0, 31.0), {"fault": 0}, back_s)),
        (dead_host, "measure_kubeadm", lambda: losses(50.0, 70.0)),
        (blackout, "measure_kubefort", lambda _: (recoveries, floors)),
        (blackout, "measure_kubeadm", lambda _: [blackout.Recovery(25.0, 60.0)]),
        (bootstrap, "measure_kubefort", lambda: (bootstrapped, {})),
        (bootstrap, "measure_kubeadm", lambda: {"peer": 71.0, "peer_cpu_s": 80.0}),
        (idle, "sample_usage", lambda host, _: idle.Usage(usage[host.name], 0.0)),
        (tenant, "run", lambda *_: Window(repairs_s=[4.0])),
    ]
    for module, name, fake in fakes:
        monkeypatch.setattr(module, name, fake)
    for main in (upgrade.main, dead_host.main, blackout.main, bootstrap.main):
        main()
    idle.report(idle.measure([cast(Host, type("Named", (), {"name": name})) for name in usage], 0), 0)
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines() if line.startswith('{"bench": ')]
    runs = [busy.Run(50, "succeeded", 25.0), busy.Run(500, "failed", 1.0)]
    lines.append({"bench": "busy", **busy.summary(runs, busy.Run(50, hosts_broken=1))})
    lines.append(tenant.measure(cast(Any, None), [[]], repeat=False))
    lines.append({"bench": "rollouts", "unjudged": 1, **judge.summary([])})
    by_name = {line["bench"]: line for line in lines}
    return {
        benchmark.name: Measurement("9.9.9", "a machine", bench_record.figures_of(benchmark, by_name[benchmark.name]))
        for benchmark in BENCHMARKS
    }


def cells(markdown: str) -> list[str]:
    """Return the figures of each row in the body of a table."""
    rows = [line.strip("| ").split(" | ")[1:] for line in markdown.splitlines() if line.startswith("| ")]
    return [" / ".join(row) for row in rows[1:]]


def test_each_row_has_its_figures(recorded: Recorded) -> None:
    tables = {each.name: cells(bench_tables.section(each, recorded[each.name])) for each in BENCHMARKS}
    assert tables == {
        "upgrade": ["200.0 s / 600.0 s", "2 of 1,500 / 1,200 of 9,000"],
        "dead-host": ["8.0 s / 50.0 s", "31.0 s / 70.0 s", "18.0 s / 60.0 s", "41.0 s / 80.0 s", "11.0 s", "0"],
        "blackout": ["26.0 s / 25.0 s", "26.0 s / 25.0 s", "22.0 s", "40.0 s / 60.0 s", "40.0 s / 60.0 s", "45.0 s"],
        "bootstrap": ["61.0 s / 71.0 s", "110.0 s / 80.0 s"],
        "idle": ["85.0 MB", "85.0 MB", "0.0%", "0.0%"],
        "busy": ["25.0 min", "no result", "0", "0", "0", "1"],
        "tenant": ["0", "0", "4.0 s"],
        "rollouts": ["0", "0", "0", "0", "0", "0", "0.0", "0", "0", "1"],
    }


def test_the_pages_get_each_table_with_its_command_version_and_machine(recorded: Recorded) -> None:
    pages = bench_tables.pages(recorded)
    origins = re.findall(r"^`(.*)`, with Kubefort 9.9.9, on a machine.$", pages[bench_tables.PAGE], re.MULTILINE)
    assert origins == [benchmark.command for benchmark in BENCHMARKS]
    for text in pages.values():
        assert text.count("| 2 of 1,500 | 1,200 of 9,000 |") == 1


def test_the_check_fails_for_an_outdated_page_and_changes_nothing(recorded, monkeypatch) -> None:
    monkeypatch.setattr(bench_tables, "load", lambda _: recorded)
    before = bench_tables.PAGE.read_text()
    with pytest.raises(SystemExit, match="make generate"):
        bench_tables.main(check=True)
    assert bench_tables.PAGE.read_text() == before


def test_the_measured_results_name_no_goal() -> None:
    assert re.findall(r"(?i)\b(?:goals?|missed)\b", bench_tables.PAGE.read_text()) == []


def test_the_readme_has_fewer_than_850_words() -> None:
    assert len(bench_tables.README.read_text().split()) < 850
