"""Generate the headline results in the README, docs/measured.md and docs/measured-method.md, from their record."""

from dataclasses import dataclass
from typing import Any

from tests.bench.idle import GOALS as IDLE
from tests.bench.rollouts.judge import MAX_FALSE_ALARMS
from tests.gate import runner
from tests.gate.__main__ import route
from tests.gate.journeys import JOURNEYS
from tests.support.cluster.dead_host import Loss, summary
from tests.support.paths import REPOSITORY
from tests.tools import bench_record, matrix, record
from tests.tools.bench_record import HEADLINE, Benchmark, Measurement

NOT_MEASURED = "not measured yet"
ASSUMPTIONS = {
    "upgrade": (
        "Binaries and images are already on the hosts, and the Service's pods serve for 5 seconds after an eviction. "
        "kubeadm mostly waits for timers, so Kubefort's lead shrinks on slow CPUs."
    ),
    "dead-host": (
        "The host that leads everything holds the virtual IP, and leads etcd, the controller managers and "
        "Kubefort's coordinators. "
        "Two control-plane hosts die three times each, and their medians count. The other hosts die once. "
        "kubeadm's CoreDNS pods are first spread by hand."
    ),
    "blackout": (
        "The three hosts sync their disks before each cut, and Kubefort's slowest run mode counts. "
        "kubeadm's time varies by a factor of two, and Kubefort's depends on the speed of the CPU."
    ),
    "bootstrap": (
        "Binaries and images are already on the hosts. Only Kubefort's time includes the preparation of the hosts. "
        "kubeadm generates RSA keys, and Kubefort ECDSA keys."
    ),
    "idle": "The cluster has five hosts. Memory is RSS, so shared pages count for every process.",
    "busy": (
        "Hosts, Kubernetes and the clock are simulated, so the minutes follow from "
        "[assumptions](measured-method.md#the-busy-cluster), such as 14 s for a worker's restart and a link of "
        "1 Gbit/s. That no person is needed assumes that an owner rolls back a broken deploy after 5 minutes, "
        "if the deploy uses up its own budget."
    ),
    "tenant": "The attacks are bounded, and run under Pod Security's `baseline` on a cluster of two hosts.",
    "rollouts": (
        "The control plane is real, but agents and kubelets are [simulated](measured-method.md#generated-rollouts), "
        "and timeouts are shortened to match. All clusters come from one seed."
    ),
}
"""What a reader must know about each headline benchmark to judge its figures."""


@dataclass(frozen=True)
class Figure:
    """A key of `values`, for which less is better. `goal` is the most that meets the goal, or the key that has it.

    `of` is the key of the total, if the figure counts failures.
    """

    key: str
    unit: str = ""
    goal: float | str | None = None
    of: str = ""

    def text(self, found: dict[str, Any]) -> str:
        if found[self.key] is None:
            return "no result"
        return f"{found[self.key]:,}{self.unit}" + (f" of {found[self.of]:,}" if self.of else "")

    def is_missed(self, found: dict[str, Any]) -> bool:
        limit = found[self.goal] if isinstance(self.goal, str) else self.goal
        return limit is not None and (found[self.key] is None or found[self.key] > limit)

    @property
    def goal_text(self) -> str:
        return (
            "None" if self.goal is None else "kubeadm's" if isinstance(self.goal, str) else f"{self.goal:g}{self.unit}"
        )


@dataclass(frozen=True)
class Row:
    """`kubeadm` is its figure, or a text if it has none. A row with a `short` title is in the README too."""

    benchmark: str
    title: str
    figures: tuple[Figure, ...]
    kubeadm: Figure | str = ""
    short: str = ""


ROWS = (
    Row(
        "upgrade",
        "Minor upgrade of five hosts under load",
        (Figure("ours", " s"),),
        Figure("peer", " s"),
        "Time for a minor Kubernetes upgrade of five hosts",
    ),
    Row(
        "upgrade",
        "Failed requests to the API, DNS and a Service during a minor upgrade",
        (Figure("failed_requests", goal=0, of="ours_requests"),),
        Figure("peer_failed_requests", of="peer_requests"),
        "Failed API, DNS and Service requests during an upgrade",
    ),
    Row(
        "dead-host",
        "How long DNS and Services fail after a host dies, for the worst host that leads nothing",
        (Figure("gap_s", " s", 8),),
        Figure("peer_gap_s", " s"),
    ),
    Row(
        "dead-host",
        "How long DNS and Services fail after the host that leads everything dies, median of 3",
        (Figure("leader_gap_s", " s", 16),),
        Figure("peer_leader_gap_s", " s"),
        "How long Services fail after the leading control-plane host dies",
    ),
    Row(
        "dead-host",
        "How long the `kubernetes` Service fails after a host dies: the worst host; the worst that leads nothing",
        (Figure("api_gap_s", " s", 16), Figure("follower_api_gap_s", " s", 10)),
        Figure("peer_api_gap_s", " s"),
    ),
    Row(
        "dead-host",
        "From a host's death until `kfctl status` answers; "
        "live pods or API servers taken out of a Service in other faults",
        (Figure("kfctl_gap_s", " s", 20), Figure("wrongly_removed", goal=0)),
    ),
    Row(
        "blackout",
        "From power-on of all hosts until a pod reads from PostgreSQL, median of 3",
        (Figure("app_ours", " s", "app_peer"),),
        Figure("app_peer", " s"),
        "Time from power-on of all hosts until a pod reads PostgreSQL",
    ),
    Row(
        "blackout",
        "From power-on of all hosts until the API is ready, median of 3",
        (Figure("ours", " s", "peer"),),
        Figure("peer", " s"),
    ),
    Row("bootstrap", "Bootstrap of four hosts, median of 3", (Figure("ours", " s"),), Figure("peer", " s")),
    Row(
        "bootstrap",
        "CPU time of a bootstrap of four hosts, median of 3",
        (Figure("cpu_s", " s"),),
        Figure("peer_cpu_s", " s"),
    ),
    Row(
        "idle",
        "Idle memory: the largest agent; the largest coordinator",
        tuple(Figure(key, " MB", IDLE[key]) for key in ("largest_agent_rss_mb", "coordinator_rss_mb")),
        "Runs neither",
        "Idle memory of Kubefort's agent; of its coordinator",
    ),
    Row(
        "idle",
        "Idle CPU, of one core: the average agent; the busiest coordinator",
        tuple(Figure(key, "%", IDLE[key]) for key in ("agent_cpu_percent", "coordinator_cpu_percent")),
        "Runs neither",
    ),
    Row(
        "busy",
        "Upgrade of a [busy simulated cluster](measured-method.md#the-busy-cluster): 50 hosts; 500 hosts",
        (Figure("minutes_50", " min"), Figure("minutes_500", " min", 75)),
    ),
    Row(
        "busy",
        "In a busy simulated cluster: stops that needed a person; emptied workloads; budget violations; "
        "workers that got a broken version",
        (
            *(Figure(key, goal=0) for key in ("needed_a_person", "emptied", "budget_violations")),
            Figure("hosts_broken", goal=1),
        ),
    ),
    Row(
        "tenant",
        "A [tenant](security.md#tenants) attacks: restarts; false errors; slowest repair of a deleted file",
        (Figure("restarts", goal=0), Figure("false_errors", goal=0), Figure("slowest_repair_s", " s", 30)),
    ),
    Row(
        "rollouts",
        "[Generated rollouts](measured-method.md#generated-rollouts) of 20 clusters: emptied workloads; "
        "workers that got a bad version; surprises; needless stops; failed rollbacks; batches that span or take a zone",
        (
            Figure("emptied", goal=0),
            Figure("hosts_broken", goal=1),
            Figure("surprises", goal=0),
            Figure("needless_stops", goal=0),
            Figure("failed_rollbacks", goal=0),
            Figure("zone_violations", goal=0),
        ),
    ),
    Row(
        "rollouts",
        "In generated rollouts: share of plans that were false alarms; applies that wrongly reported success; "
        "other faults; clusters that did not run to their end",
        (
            Figure("false_alarms", goal=MAX_FALSE_ALARMS),
            *(Figure(key, goal=0) for key in ("false_successes", "other_faults", "unjudged")),
        ),
    ),
)


def values(line: dict[str, Any]) -> dict[str, Any]:
    """Return a benchmark's JSON, with the figures that follow from its details."""
    if line["bench"] == "upgrade":
        return line | {f"{side}_requests": sum(each["requests"].values()) for side, each in line["details"].items()}
    if line["bench"] == "dead-host":
        ours = [Loss(row["host"], row["leads"], row["gaps"]) for row in line["rows"]]
        peers = [Loss(row["host"], **row["peer"]) for row in line["rows"]]
        return line | summary(ours) | {f"peer_{name}": gap for name, gap in summary(peers).items()}
    return line


def released(gate: dict[str, record.Result]) -> str:
    """Return the digest of the product on which every journey, as it is now, has passed, or ""."""
    results = [(gate.get(journey.name), route(journey).code) for journey in JOURNEYS]
    products = {each.product if each and record.state(each, code) == "passed" else "" for each, code in results}
    return products.pop() if len(products) == 1 else ""


def _state(recorded: dict[str, Measurement], product: str) -> str:
    found = [recorded[each.name] for each in HEADLINE if each.name in recorded]
    if len(found) == len(HEADLINE) and all(each.product == product for each in found):
        return "All rows were measured on the build that passed the release suite."
    return "**Not all rows were measured on a build that passed the release suite.**"


def _cells(row: Row, measurement: Measurement | None, *, mark: bool) -> tuple[str, str]:
    """Return Kubefort's result and kubeadm's. With `mark`, say which figures have missed their goals."""
    if measurement is None:
        return NOT_MEASURED, ""
    found = values(measurement.line)
    texts = (
        f"**{one.text(found)}, missed**" if mark and one.is_missed(found) else one.text(found) for one in row.figures
    )
    return "; ".join(texts), row.kubeadm if isinstance(row.kubeadm, str) else row.kubeadm.text(found)


def _table(*rows: tuple[str, ...]) -> str:
    header, *body = (f"| {' | '.join(cells)} |\n" for cells in rows)
    return "".join([header, "|---" * len(rows[0]) + "|\n", *body])


def _about_run(benchmark: Benchmark, measurement: Measurement | None) -> str:
    """Return a list item with the date and the command of a benchmark's run, its repeats and its assumptions."""
    if measurement is None:
        run = f"`{benchmark.command}`, not recorded yet."
    else:
        run = f"`{measurement.command}`, {measurement.date}."
        if measurement.replaced:
            run += f" **Repeated:** this is result {measurement.replaced + 1} on the same build."
    return f"- **{benchmark.name}:** {run} {ASSUMPTIONS[benchmark.name]}\n"


def page(recorded: dict[str, Measurement], product: str) -> str:
    """Return the part of docs/measured.md. `product` is what `released` returns."""
    rows = [(row.title, *_cells(row, recorded.get(row.benchmark), mark=False), row.benchmark) for row in ROWS]
    table = _table(("Metric", "Kubefort", "kubeadm", "Benchmark"), *rows)
    runs = "".join(_about_run(benchmark, recorded.get(benchmark.name)) for benchmark in HEADLINE)
    return "\n".join([f"{_state(recorded, product)}\n", table, runs])


def goals(recorded: dict[str, Measurement]) -> str:
    """Return the part of docs/measured-method.md: the rows that have a goal, with each missed one marked."""
    rows = []
    for row in ROWS:
        if all(figure.goal is None for figure in row.figures):
            continue
        goal_texts = "; ".join(figure.goal_text for figure in row.figures)
        result, _ = _cells(row, recorded.get(row.benchmark), mark=True)
        rows.append((row.title, goal_texts, result))
    return _table(("Metric", "Goal", "Result"), *rows)


def readme(recorded: dict[str, Measurement]) -> str:
    rows = ((row.short, *_cells(row, recorded.get(row.benchmark), mark=False)) for row in ROWS if row.short)
    return _table(("", "Kubefort", "kubeadm with keepalived, set up as kubeadm documents"), *rows)


def main() -> None:
    recorded = bench_record.load(REPOSITORY)
    matrix.update("docs/measured.md", page(recorded, released(record.load(REPOSITORY / runner.RECORD))))
    matrix.update("docs/measured-method.md", goals(recorded))
    matrix.update("README.md", readme(recorded))


if __name__ == "__main__":
    main()
