"""Generate the first table of docs/measured.md and the README's table, from the recorded benchmarks alone."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.bench.idle import GOALS as IDLE
from tests.gate import runner
from tests.gate.__main__ import route
from tests.gate.journeys import JOURNEYS
from tests.support.cluster.dead_host import Loss, summary
from tests.support.paths import REPOSITORY
from tests.tools import bench_record, matrix, record
from tests.tools.bench_record import HEADLINE, Measurement

NOT_MEASURED = "not measured yet"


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
        "Upgrade of five hosts",
    ),
    Row(
        "upgrade",
        "Failed requests in that upgrade, to the API, DNS and a Service",
        (Figure("failed_requests", goal=0, of="ours_requests"),),
        Figure("peer_failed_requests", of="peer_requests"),
        "Failed requests meanwhile",
    ),
    Row(
        "dead-host",
        "DNS and Services fail after a host dies, worst of those that lead nothing",
        (Figure("gap_s", " s", 8),),
        Figure("peer_gap_s", " s"),
    ),
    Row(
        "dead-host",
        "The same for the host that leads everything, median of 3",
        (Figure("leader_gap_s", " s", 16),),
        Figure("peer_leader_gap_s", " s"),
        "Services fail after the leader dies",
    ),
    Row(
        "dead-host",
        "The same for the `kubernetes` Service: the worst host; the worst that leads nothing",
        (Figure("api_gap_s", " s", 16), Figure("follower_api_gap_s", " s", 10)),
        Figure("peer_api_gap_s", " s"),
    ),
    Row(
        "dead-host",
        "Until `kfctl status` answers again; live pods or API servers taken out of a Service in other faults",
        (Figure("kfctl_gap_s", " s", 20), Figure("wrongly_removed", goal=0)),
    ),
    Row(
        "blackout",
        "From power-on of all hosts until a pod reads from PostgreSQL, median of 3",
        (Figure("app_ours", " s", "app_peer"),),
        Figure("app_peer", " s"),
        "From power-on to a database query",
    ),
    Row("blackout", "The same until the API is ready", (Figure("ours", " s", "peer"),), Figure("peer", " s")),
    Row("bootstrap", "Bootstrap of four hosts, median of 3", (Figure("ours", " s"),), Figure("peer", " s")),
    Row("bootstrap", "CPU time of that bootstrap", (Figure("cpu_s", " s"),), Figure("peer_cpu_s", " s")),
    Row(
        "idle",
        "Idle memory: the largest agent; the largest coordinator",
        tuple(Figure(key, " MB", IDLE[key]) for key in ("largest_agent_rss_mb", "coordinator_rss_mb")),
        "Runs neither",
        "Idle memory: agent; coordinator",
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
        "Its stops that needed a person; emptied workloads; budget violations; workers that got a broken version",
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
        return "All rows were measured on the build that passed the gate."
    return "**Not all rows were measured on a build that passed the gate.**"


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


def page(recorded: dict[str, Measurement], product: str) -> str:
    """Return the part of docs/measured.md. `product` is what `released` returns."""
    rows = []
    for row in ROWS:
        goals = "; ".join(each.goal_text for each in row.figures)
        rows.append((row.title, goals, *_cells(row, recorded.get(row.benchmark), mark=True), row.benchmark))
    table = _table(("Metric", "Goal", "Kubefort", "kubeadm", "Benchmark"), *rows)
    runs = "".join(f"- {each.date}: `{each.command}`\n" for each in recorded.values())
    return "\n".join(filter(None, [f"{_state(recorded, product)}\n", table, runs]))


def readme(recorded: dict[str, Measurement]) -> str:
    rows = ((row.short, *_cells(row, recorded.get(row.benchmark), mark=False)) for row in ROWS if row.short)
    return _table(("", "Kubefort", "kubeadm"), *rows)


def main() -> None:
    recorded = bench_record.load(REPOSITORY)
    matrix.update("docs/measured.md", page(recorded, released(record.load(REPOSITORY / runner.RECORD))))
    matrix.update("README.md", readme(recorded))


if __name__ == "__main__":
    main()
