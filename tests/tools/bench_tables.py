"""Write the tables of docs/measured.md and the README from the current figures in tests/bench/results.json."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from tests.support.paths import REPOSITORY

RESULTS = REPOSITORY / "tests/bench/results.json"
PAGE = REPOSITORY / "docs/measured.md"
README = REPOSITORY / "README.md"
START = "<!-- `make generate` writes this part from {source}. -->\n"
END = "<!-- End of that part. -->\n"
README_SOURCE = "the recorded results"

type Figures = dict[str, int | float | None]


class Measurement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A benchmark's current figures, with Kubefort's version and the machine. A figure is None if its run failed."""

    version: str
    machine: str
    figures: Figures


@dataclass(frozen=True)
class Figure:
    """A `key` of a benchmark's figures. If it counts failures, `total` is the key of the number of attempts."""

    key: str
    unit: str = ""
    total: str | None = None

    def text(self, figures: Figures) -> str:
        if figures[self.key] is None:
            return "no result"
        text = f"{figures[self.key]:,}{self.unit}"
        if self.total:
            text += f" of {figures[self.total]:,}"
        return text


@dataclass(frozen=True)
class Row:
    """A row of a benchmark's table. With a `readme` title, it is in the README too."""

    title: str
    kubefort: Figure
    kubeadm: Figure | None = None
    readme: str | None = None


@dataclass(frozen=True)
class Benchmark:
    """A module of tests/bench, by the name in its make target, and the variables with which a release runs it.

    With `exits_on_bad_figure`, its exit code is 1 also after a complete run that has found a fault.
    """

    name: str
    rows: tuple[Row, ...]
    settings: dict[str, str] = field(default_factory=dict)
    exits_on_bad_figure: bool = False

    @property
    def command(self) -> str:
        return " ".join([*map("=".join, self.settings.items()), f"make bench-{self.name}"])

    @property
    def keys(self) -> list[str]:
        """The keys of all figures that the rows show."""
        shown = [figure for row in self.rows for figure in (row.kubefort, row.kubeadm) if figure]
        return [key for figure in shown for key in (figure.key, figure.total) if key]


AGENT_MEMORY = Figure("largest_agent_rss_mb", " MB")
COORDINATOR_MEMORY = Figure("coordinator_rss_mb", " MB")
BENCHMARKS = (
    Benchmark(
        "upgrade",
        (
            Row(
                "Minor upgrade of five hosts under load",
                Figure("ours", " s"),
                Figure("peer", " s"),
                readme="Time for a minor Kubernetes upgrade of five hosts",
            ),
            Row(
                "Failed requests to the API, DNS and a Service",
                Figure("failed_requests", total="ours_requests"),
                Figure("peer_failed_requests", total="peer_requests"),
                readme="Failed API, DNS and Service requests during an upgrade",
            ),
        ),
    ),
    Benchmark(
        "dead-host",
        (
            Row(
                "DNS and Services fail, for the worst follower or worker",
                Figure("gap_s", " s"),
                Figure("peer_gap_s", " s"),
            ),
            Row(
                "DNS and Services fail, for the host that leads everything",
                Figure("leader_gap_s", " s"),
                Figure("peer_leader_gap_s", " s"),
                readme="How long Services fail after the leading control-plane host dies",
            ),
            Row(
                "The `kubernetes` Service fails, for the worst follower or worker",
                Figure("follower_api_gap_s", " s"),
                Figure("peer_follower_api_gap_s", " s"),
            ),
            Row(
                "The `kubernetes` Service fails, for the worst of all hosts",
                Figure("api_gap_s", " s"),
                Figure("peer_api_gap_s", " s"),
            ),
            Row("From the host's death until `kfctl status` answers", Figure("kfctl_gap_s", " s")),
            Row("Live pods or API servers taken out of a Service in other faults", Figure("wrongly_removed")),
        ),
    ),
    Benchmark(
        "blackout",
        (
            Row("From power-on until the API is ready", Figure("ours", " s"), Figure("peer", " s")),
            Row("The same, in the worst round", Figure("worst", " s"), Figure("peer_worst", " s")),
            Row("The same hosts' API with nothing of Kubefort running", Figure("floor", " s")),
            Row(
                "From power-on until a pod reads from PostgreSQL",
                Figure("app_ours", " s"),
                Figure("app_peer", " s"),
                readme="Time from power-on of three hosts until a pod reads PostgreSQL",
            ),
            Row("The same, in the worst round", Figure("app_worst", " s"), Figure("app_peer_worst", " s")),
            Row("The same hosts' pod with nothing of Kubefort running", Figure("app_floor", " s")),
        ),
    ),
    Benchmark(
        "bootstrap",
        (
            Row("Bootstrap of four hosts", Figure("ours", " s"), Figure("peer", " s")),
            Row("CPU time of the whole machine", Figure("cpu_s", " s"), Figure("peer_cpu_s", " s")),
        ),
        {"BENCH_ROUNDS": "3"},
    ),
    Benchmark(
        "idle",
        (
            Row("Memory of the largest agent", AGENT_MEMORY),
            Row("Memory of the largest coordinator", COORDINATOR_MEMORY),
            Row("CPU of the average agent, of one core", Figure("agent_cpu_percent", "%")),
            Row("CPU of the busiest coordinator, of one core", Figure("coordinator_cpu_percent", "%")),
        ),
        {"BENCH_SECONDS": "90"},
    ),
    Benchmark(
        "busy",
        (
            Row("Upgrade of 50 hosts", Figure("minutes_50", " min")),
            Row("Upgrade of 500 hosts", Figure("minutes_500", " min")),
            Row("Stops that needed a person", Figure("needed_a_person")),
            Row("Workloads that lost their last ready pod", Figure("emptied")),
            Row("Violations of a disruption budget", Figure("budget_violations")),
            Row("Workers that got a broken version", Figure("hosts_broken")),
        ),
    ),
    Benchmark(
        "tenant",
        (
            Row("Restarts", Figure("restarts")),
            Row("False errors", Figure("false_errors")),
            Row("Slowest repair of a deleted file", Figure("slowest_repair_s", " s")),
        ),
        {"ALONE": "0"},
    ),
    Benchmark(
        "rollouts",
        (
            Row("Workloads that lost their last ready pod without consent", Figure("emptied")),
            Row("Workers that got a bad version or setting, in the worst cluster", Figure("hosts_broken")),
            Row("Stops that the plan did not name", Figure("surprises")),
            Row("Needless stops", Figure("needless_stops")),
            Row("Failed rollbacks", Figure("failed_rollbacks")),
            Row("Batches that span zones or take a whole zone", Figure("zone_violations")),
            Row("Share of plans that were false alarms", Figure("false_alarms")),
            Row("Applies that wrongly reported success", Figure("false_successes")),
            Row("Other faults", Figure("other_faults")),
            Row("Clusters that did not run to their end", Figure("unjudged")),
        ),
        {"SEED": "139"},
        exits_on_bad_figure=True,
    ),
)
"""Those that `make bench-release` runs."""


def load(file: Path) -> dict[str, Measurement]:
    """Return the measurement of each benchmark, by its name."""
    return msgspec.json.decode(file.read_bytes(), type=dict[str, Measurement])


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |\n" for cells in (header, *rows)]
    lines.insert(1, "|---" * len(header) + "|\n")
    return "".join(lines)


def section(benchmark: Benchmark, measurement: Measurement) -> str:
    """Return a benchmark's table for docs/measured.md, with its command, version and machine."""
    header = ["Metric", "Kubefort"]
    has_kubeadm = any(row.kubeadm for row in benchmark.rows)
    if has_kubeadm:
        header.append("kubeadm")
    rows = []
    for row in benchmark.rows:
        cells = [row.title, row.kubefort.text(measurement.figures)]
        if has_kubeadm:
            cells.append(row.kubeadm.text(measurement.figures) if row.kubeadm else "")
        rows.append(cells)
    origin = f"`{benchmark.command}`, with Kubefort {measurement.version}, on {measurement.machine}."
    return f"{_table(header, rows)}\n{origin}\n"


def headlines(measurements: dict[str, Measurement]) -> str:
    """Return the README's table."""
    rows = []
    for benchmark in BENCHMARKS:
        figures = measurements[benchmark.name].figures
        for row in benchmark.rows:
            if row.readme and row.kubeadm:
                rows.append((row.readme, row.kubefort.text(figures), row.kubeadm.text(figures)))
    idle = measurements["idle"].figures
    memory = f"{AGENT_MEMORY.text(idle)}; {COORDINATOR_MEMORY.text(idle)}"
    title = f"Idle memory of Kubefort {measurements['idle'].version}'s agent; of its coordinator"
    rows.append((title, memory, "Runs neither"))
    return _table(("", "Kubefort", "kubeadm with keepalived, set up as kubeadm documents"), rows)


def _filled(page: str, source: str, part: str) -> str:
    """Return a page with `part` between the markers that name `source`. Raises ValueError if it lacks them."""
    marker = START.format(source=source)
    start = page.index(marker) + len(marker)
    return f"{page[:start]}\n{part}\n{page[page.index(END, start) :]}"


def pages(measurements: dict[str, Measurement]) -> dict[Path, str]:
    """Return the text that each page must have."""
    page = PAGE.read_text()
    for benchmark in BENCHMARKS:
        page = _filled(page, f"bench-{benchmark.name}", section(benchmark, measurements[benchmark.name]))
    return {PAGE: page, README: _filled(README.read_text(), README_SOURCE, headlines(measurements))}


def main(*, check: bool) -> None:
    """Write the pages. With `check`, exit instead if one is out of date."""
    for path, text in pages(load(RESULTS)).items():
        if path.read_text() == text:
            continue
        if check:
            sys.exit(f"{path.relative_to(REPOSITORY)} is out of date: run make generate")
        path.write_text(text)
        print(f"wrote {path.relative_to(REPOSITORY)}")


if __name__ == "__main__":
    main(check=sys.argv[1:] == ["--check"])
