"""make gate: run the journeys in tests/gate/journeys.py. A run goes on where the last one stopped."""

import argparse
import hashlib
import inspect
import os
import shutil
import sys

from kubefort.model import versions

from tests.gate.journeys import JOURNEYS, OFFICIAL_JOURNEYS, Journey
from tests.gate.requirements import LAB, OFFICIAL, SOURCES
from tests.gate.runner import Gate, Route
from tests.lab import artifacts, bundle, paths, small_bundle
from tests.support.paths import REPOSITORY
from tests.tools import record

TESTS = "tests/gate/test_journeys.py"
SCENARIOS = [f"{journey.name}/{scenario.__name__}" for journey in OFFICIAL_JOURNEYS for scenario in journey.scenarios]
SETTINGS = (
    "STEP",
    "KUBEFORT_SEED",
    "PYTEST_ADDOPTS",
    artifacts.SOURCE_VARIABLE,
    artifacts.VERSIONS_VARIABLE,
    bundle.OFFICIAL_VARIABLE,
    small_bundle.IMAGES_VARIABLE,
)
"""Variables that would change what a journey tests."""


def arguments(scenarios: list[str]) -> tuple[str, ...]:
    return (*record.PYTEST, "-x", *(f"{TESTS}::test_scenario[{scenario}]" for scenario in scenarios))


def route(journey: Journey) -> Route:
    """Return the arguments that run a journey, and the digest of its code.

    Its code is its list of scenarios, the check of health between them, its cluster, and the scenarios' modules.
    """
    scenarios = [scenario for scenario in SCENARIOS if scenario.startswith(f"{journey.name}/")]
    sources = [*scenarios, (REPOSITORY / TESTS).read_text(), inspect.getsource(journey.cluster)]
    for scenario in journey.scenarios:
        sources.append(inspect.getsource(sys.modules[scenario.__module__]))
    digest = hashlib.sha256("\n".join(sources).encode()).hexdigest()[:16]
    return Route(arguments(scenarios), digest)


def use_official_bundles(product: str) -> None:
    """Make the lab of every child process take the default version and the one before from `kfctl bundle create`.

    That command is under test too, so the bundles that another state of the product has created are deleted.
    """
    default = versions.parse(versions.pinned(versions.DEFAULT))
    previous = versions.pinned(f"v1.{default.minor - 1}")
    os.environ[artifacts.VERSIONS_VARIABLE] = f"{previous} {default}"
    # These versions are not packaged, and some scenarios need binaries besides the bundle's, such as kubeadm.
    os.environ[artifacts.SOURCE_VARIABLE] = "official"
    directory = paths.cache() / "bundles-official" / product
    for outdated in set(directory.parent.glob("*")) - {directory}:
        shutil.rmtree(outdated)
    os.environ[bundle.OFFICIAL_VARIABLE] = str(directory)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.gate", description=__doc__)
    parser.add_argument("only", nargs="*", help="run only these journeys, or only these JOURNEY/SCENARIO")
    parser.add_argument("--core", action="store_true", help="run only the journeys of CI, and change no committed file")
    parser.add_argument("--again", action="store_true", help="also run what has passed")
    parser.add_argument("--source", choices=SOURCES, default=LAB, help="use `make gate`, which checks the requirements")
    return parser


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    official = options.source == OFFICIAL
    journeys = OFFICIAL_JOURNEYS if official else JOURNEYS
    routes = {journey.name: route(journey) for journey in journeys}
    scenarios = [scenario for scenario in SCENARIOS if scenario.partition("/")[0] in routes]

    # Look for the caller's variables before this function sets some of them itself.
    callers_settings = [name for name in SETTINGS if os.environ.get(name)]
    # With this seed, a second attempt meets the same faults.
    os.environ.setdefault("KUBEFORT_SEED", record.digest(REPOSITORY))
    if official:
        use_official_bundles(record.digest(REPOSITORY))

    names_only_scenarios = options.only and all(name in scenarios for name in options.only)
    if names_only_scenarios:
        print("Single scenarios do not count for the release suite.", flush=True)
        os.execv(sys.executable, [sys.executable, *arguments(options.only)])
    if unknown := [name for name in options.only if name not in routes]:
        expected = "\n  ".join([f"journeys ({', '.join(routes)}), or only scenarios:", *scenarios])
        parser.error(f"cannot run {unknown[0]}: expected {expected}")
    if callers_settings:
        parser.error(f"cannot run the release suite: {callers_settings[0]} changes what it tests; unset it")

    if options.only:
        names = options.only
    elif options.core:
        names = [journey.name for journey in journeys if journey.core]
    else:
        names = [journey.name for journey in journeys]
    gate = Gate(REPOSITORY, routes, official=official)
    return record.interruptible(lambda: gate.run(names, again=options.again, keep=not options.core))


if __name__ == "__main__":
    sys.exit(main())
