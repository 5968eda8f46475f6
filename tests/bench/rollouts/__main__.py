"""Run and judge generated clusters. The last line of the output is JSON; docs/testing.md defines its fields.

Variables:
    SEED=1 and CLUSTERS=20 choose the clusters, and JOBS=5 of them run at once.
    CLUSTER=3,7 runs only these. The names in cases.py work too.
    REJUDGE=1 runs nothing, and judges the histories that the last run has left in RESULTS=build/rollouts.
"""

import json
import os
import sys
import textwrap
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from tests.bench.rollouts import cluster, generator, report
from tests.bench.rollouts.cases import CASES
from tests.bench.rollouts.judge import Verdict, judge, meets_goals, summary
from tests.bench.rollouts.scenario import Scenario
from tests.lab.artifacts import CURRENT, fetch_binaries
from tests.support.paths import REPOSITORY

STAGGER_S = 5.0
"""The time between the starts of the first clusters. An API server needs most of a core to start."""


def _scenario(seed: int, name: str) -> Scenario:
    return CASES[name] if name in CASES else generator.generate(seed, int(name))


def _run_and_judge(seed: int, name: str) -> Verdict | None:
    """Print the result of one cluster, and return its verdict, or None if the cluster itself has failed."""
    scenario = _scenario(seed, name)
    directory = Path(os.environ.get("RESULTS") or REPOSITORY / "build/rollouts").resolve() / f"{seed}-{name}"
    theme = "fixed" if name in CASES else generator.theme_of(seed, int(name)).__name__
    if name not in CASES and (constraint := generator.constraint_of(seed, int(name))):
        theme += f", {constraint.__name__}"
    title = f"cluster {name} ({theme}, {scenario.workers} workers)"
    replay = f"to replay it: make bench-rollouts SEED={seed} CLUSTER={name}"
    began = time.monotonic()
    try:
        history = cluster.load(directory) if os.environ.get("REJUDGE") else cluster.run(scenario, directory)
    except (cluster.ClusterFailed, FileNotFoundError) as error:
        print(f"{title} did not run to its end; {replay}\n{textwrap.indent(str(error), '    ')}\n", end="", flush=True)
        return None
    verdict = judge(history)
    runs = ", ".join(f"{run.kind} {run.status}" for run in history.runs)
    text = f"{title}, {time.monotonic() - began:.0f} s: {runs}\n"
    details = report.describe(directory, history, verdict)
    if verdict.offences:
        text += f"  FAILED; {replay}\n{textwrap.indent(details, '    ')}\n"
    print(text, end="", flush=True)
    return verdict


def main() -> int:
    seed = int(os.environ.get("SEED") or 1)
    jobs = int(os.environ.get("JOBS") or 5)
    names = [str(number) for number in range(int(os.environ.get("CLUSTERS") or 20))]
    if os.environ.get("CLUSTER"):
        names = os.environ["CLUSTER"].split(",")
    names.sort(key=lambda name: _scenario(seed, name).workers, reverse=True)  # the longest must not start last
    fetch_binaries(CURRENT)
    began = time.monotonic()
    with ThreadPoolExecutor(jobs) as pool:
        futures: list[Future[Verdict | None]] = []
        for name in names:
            if 0 < len(futures) < jobs and not os.environ.get("REJUDGE"):
                time.sleep(STAGGER_S)
            futures.append(pool.submit(_run_and_judge, seed, name))
    results = [future.result() for future in futures]
    verdicts = [verdict for verdict in results if verdict is not None]
    figures = summary(verdicts)
    unjudged = len(names) - len(verdicts)
    minutes = round((time.monotonic() - began) / 60, 1)
    about = {"bench": "rollouts", "seed": seed, "clusters": len(verdicts), "unjudged": unjudged, "minutes": minutes}
    print(json.dumps({**about, **figures}))
    return 0 if meets_goals(figures) and not unjudged else 1


if __name__ == "__main__":
    sys.exit(main())
