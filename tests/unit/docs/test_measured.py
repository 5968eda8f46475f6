"""The tables of results, from the JSON that the benchmarks themselves print for made-up measurements."""

import json
import re
from typing import Any, cast

import pytest
from msgspec.structs import replace

from tests.bench import blackout, bootstrap, busy, dead_host, idle, tenant, upgrade
from tests.bench.rollouts import judge
from tests.gate.__main__ import route
from tests.gate.journeys import JOURNEYS
from tests.lab import Host
from tests.support.cluster.dead_host import API, Loss
from tests.support.cluster.tenant_watch import Window
from tests.support.paths import REPOSITORY
from tests.tools import bench_tables, matrix
from tests.tools.bench_record import HEADLINE, Measurement
from tests.tools.record import Result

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
    fakes: list[tuple[object, str, Any]] = [
        (upgrade, "ours", lambda _: upgrade.Result(200.0, 1, {"api": 1000, "dns": 500}, {"api": 0, "dns": 2}, 0, 0, 2)),
        (upgrade, "peer", lambda: upgrade.Result(600.0, 1, {"api": 9000}, {"api": 1200}, 0, 0, 2)),
        (dead_host, "measure_kubefort", lambda: dead_host.Measured(losses(8.0, 31.0), {"fault": 0}, back_s)),
        (dead_host, "measure_kubeadm", lambda: losses(50.0, 70.0)),
        (blackout, "measure_kubefort", lambda _: {"static-pod": [blackout.Recovery(26.0, 40.0)]}),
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
    commands = {each.name: each.command for each in HEADLINE}
    return {line["bench"]: Measurement("2027-01-31", commands[line["bench"]], "p", 1, line) for line in lines}


def cells(markdown: str) -> list[list[str]]:
    """Return the second and third cell of each row in the body of a table."""
    rows = [line.removesuffix(" |").split(" | ")[1:3] for line in markdown.splitlines() if line.startswith("| ")]
    return rows[1:]


def test_each_row_has_both_figures(recorded: Recorded) -> None:
    assert cells(bench_tables.page(recorded, "p")) == [
        ["200.0 s", "600.0 s"],
        ["2 of 1,500", "1,200 of 9,000"],
        ["8.0 s", "50.0 s"],
        ["31.0 s", "70.0 s"],
        ["41.0 s; 18.0 s", "80.0 s"],
        ["11.0 s; 0", ""],
        ["40.0 s", "60.0 s"],
        ["26.0 s", "25.0 s"],
        ["61.0 s", "71.0 s"],
        ["110.0 s", "80.0 s"],
        ["85.0 MB; 85.0 MB", "Runs neither"],
        ["0.0%; 0.0%", "Runs neither"],
        ["25.0 min; no result", ""],
        ["0; 0; 0; 1", ""],
        ["0; 0; 4.0 s", ""],
        ["0; 0; 0; 0; 0; 0", ""],
        ["0.0; 0; 0; 1", ""],
    ]


def test_the_goals_mark_what_is_missed(recorded: Recorded) -> None:
    assert cells(bench_tables.goals(recorded)) == [
        ["0", "**2 of 1,500, missed**"],
        ["8 s", "8.0 s"],
        ["16 s", "**31.0 s, missed**"],
        ["16 s; 10 s", "**41.0 s, missed**; **18.0 s, missed**"],
        ["20 s; 0", "11.0 s; 0"],
        ["kubeadm's", "40.0 s"],
        ["kubeadm's", "**26.0 s, missed**"],
        ["80 MB; 110 MB", "**85.0 MB, missed**; 85.0 MB"],
        ["0.3%; 0.3%", "0.0%; 0.0%"],
        ["None; 75 min", "25.0 min; **no result, missed**"],
        ["0; 0; 0; 1", "0; 0; 0; 1"],
        ["0; 0; 30 s", "0; 0; 4.0 s"],
        ["0; 1; 0; 0; 0; 0", "0; 0; 0; 0; 0; 0"],
        ["0.1; 0; 0; 0", "0.0; 0; 0; **1, missed**"],
    ]


def test_the_measured_results_name_no_goal() -> None:
    assert re.findall(r"(?i)\b(?:goals?|missed)\b", (REPOSITORY / "docs/measured.md").read_text()) == []


def test_a_repeated_run_says_so(recorded: Recorded) -> None:
    assert "Repeated" not in bench_tables.page(recorded, "p")
    recorded["idle"] = replace(recorded["idle"], replaced=1)
    assert bench_tables.page(recorded, "p").count("Repeated") == 1


def test_the_page_warns_unless_every_row_is_from_the_product_that_passed_the_suite(recorded: Recorded) -> None:
    passed = {each.name: Result("passed", "c", route(each).code, "d", product="p") for each in JOURNEYS}
    name = JOURNEYS[0].name

    def warns(benchmarks: Recorded, gate: dict[str, Result]) -> bool:
        return bench_tables.page(benchmarks, bench_tables.released(gate)).startswith("**Not all")

    assert not warns(recorded, passed)
    assert warns(recorded, {name: passed[name]})
    for change in ({"result": "failed"}, {"code": "older"}, {"product": "other"}):
        assert warns(recorded, passed | {name: replace(passed[name], **change)})
    assert warns(recorded | {"idle": replace(recorded["idle"], product="other")}, passed)
    del recorded["idle"]
    assert warns(recorded, passed)
    assert bench_tables.page(recorded, "p").count(bench_tables.NOT_MEASURED) == 2


def test_the_readme_has_fewer_than_850_words_with_and_without_results(recorded: Recorded) -> None:
    for results in (recorded, {}):
        assert len(matrix.filled((REPOSITORY / "README.md").read_text(), bench_tables.readme(results)).split()) < 850
