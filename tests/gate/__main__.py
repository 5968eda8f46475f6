"""make gate: run the journeys in tests/gate/journeys.py, print the result, and leave a report in build/gate."""

import argparse
import os
import shutil
import sys
from collections.abc import Sequence

from kubefort.model import versions

from tests.gate.journeys import JOURNEYS, OFFICIAL_JOURNEYS, Journey
from tests.gate.requirements import LAB, OFFICIAL, SOURCES
from tests.lab import artifacts, bundle, paths, small_bundle
from tests.support.paths import REPOSITORY
from tests.tools import suite
from tests.tools.suite import Job

TESTS = "tests/gate/test_journeys.py"
BUILD = REPOSITORY / "build"
JOURNEY_MINUTES = 90
SETTINGS = (
    "STEP",
    "PYTEST_ADDOPTS",
    artifacts.SOURCE_VARIABLE,
    artifacts.VERSIONS_VARIABLE,
    bundle.OFFICIAL_VARIABLE,
    small_bundle.IMAGES_VARIABLE,
)
"""Variables that would change what a journey tests."""


def scenarios_of(journeys: Sequence[Journey]) -> list[str]:
    """Return the name of each scenario, as JOURNEY/SCENARIO."""
    return [f"{journey.name}/{scenario.__name__}" for journey in journeys for scenario in journey.scenarios]


SCENARIOS = scenarios_of(OFFICIAL_JOURNEYS)


def arguments(scenarios: Sequence[str]) -> tuple[str, ...]:
    """Return Python's arguments to run scenarios until one fails."""
    return (*suite.PYTEST, "-x", *(f"{TESTS}::test_scenario[{scenario}]" for scenario in scenarios))


def use_official_bundles() -> None:
    """Make the lab of every child process take the default version and the one before from `kfctl bundle create`.

    That command is under test too, so the bundles of an earlier run are deleted.
    """
    default = versions.parse(versions.pinned(versions.DEFAULT))
    previous = versions.pinned(f"v1.{default.minor - 1}")
    os.environ[artifacts.VERSIONS_VARIABLE] = f"{previous} {default}"
    # These versions are not packaged, and some scenarios need binaries besides the bundle's, such as kubeadm.
    os.environ[artifacts.SOURCE_VARIABLE] = "official"
    directory = paths.cache() / "bundles-official"
    if directory.exists():
        shutil.rmtree(directory)
    os.environ[bundle.OFFICIAL_VARIABLE] = str(directory)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.gate", description=__doc__)
    parser.add_argument("only", nargs="*", help="run only these journeys, or only these JOURNEY/SCENARIO")
    parser.add_argument("--core", action="store_true", help="run only the journeys of CI")
    parser.add_argument("--source", choices=SOURCES, default=LAB, help="use `make gate`, which checks the requirements")
    return parser


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    is_official = options.source == OFFICIAL
    journeys = OFFICIAL_JOURNEYS if is_official else JOURNEYS
    names = [journey.name for journey in journeys]
    scenarios = scenarios_of(journeys)

    if options.only and all(name in scenarios for name in options.only):
        if is_official:
            use_official_bundles()
        os.execv(sys.executable, [sys.executable, *arguments(options.only)])
    if unknown := [name for name in options.only if name not in names]:
        expected = "\n  ".join([f"journeys ({', '.join(names)}), or only scenarios:", *scenarios])
        parser.error(f"cannot run {unknown[0]}: expected {expected}")
    if changed := [name for name in SETTINGS if os.environ.get(name)]:
        parser.error(f"cannot run the release suite: {changed[0]} changes what it tests; unset it")

    chosen = list(journeys)
    if options.only:
        chosen = [journey for journey in journeys if journey.name in options.only]
    elif options.core:
        chosen = [journey for journey in journeys if journey.core]
    jobs = [Job(journey.name, arguments(scenarios_of([journey])), JOURNEY_MINUTES) for journey in chosen]
    subject = "release suite"
    directory = BUILD / "gate"
    if is_official:
        use_official_bundles()
        subject = "official release suite"
        directory = BUILD / "gate-official"
    title = f"The {subject}" if len(chosen) == len(journeys) else f"A part of the {subject}"
    return suite.run(title, jobs, directory)


if __name__ == "__main__":
    suite.interrupt_on_signals()
    sys.exit(main())
