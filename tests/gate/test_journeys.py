"""Run each scenario on its journey's cluster, and check that the cluster is healthy before and after it."""

import contextlib
import time
from collections.abc import Callable, Iterator

import pytest

from tests.gate.journeys import OFFICIAL_JOURNEYS, Journey
from tests.lab import Lab
from tests.support.cluster import checks, services
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY
from tests.tools.suite import PROGRESS

pytestmark = pytest.mark.timeout(3600)

SCENARIOS = [
    pytest.param(journey, scenario, id=f"{journey.name}/{scenario.__name__}")
    for journey in OFFICIAL_JOURNEYS
    for scenario in journey.scenarios
]


def check_health(operator: Operator) -> None:
    """Judge from a pod, from a client outside, and with kfctl."""
    checks.cluster_works(operator)
    assert checks.kubelets(operator) == {operator.version}
    published_services = operator.get("services", f"--field-selector=metadata.name={services.NAME}")["items"]
    if published_services:
        services.wait_for_page(operator, services.address_of(operator))
    checks.nothing_to_change(operator, 120)
    operator.retry("kfctl status finds no error", lambda: operator.first.run("kfctl", "status"), 120)


@contextlib.contextmanager
def reported(title: str, lab: Lab) -> Iterator[None]:
    """Print the duration of a step for `make gate`. If the step fails, save the hosts' logs."""
    begin = time.monotonic()
    result = "FAILED"
    try:
        yield
        result = "passed"
    finally:
        print(f"\n{PROGRESS}{title:<60}{result}{time.monotonic() - begin:6.0f} s", flush=True)
        if result != "passed":
            directory = REPOSITORY / "build/logs" / lab.name
            lab.logs(directory)
            print(f"{PROGRESS}the hosts' logs are in {directory}", flush=True)


class Clusters(contextlib.ExitStack):
    """Keeps the cluster of one journey at a time."""

    _journey: Journey | None = None
    _operator: Operator | None = None

    def of(self, journey: Journey) -> Operator:
        """Return the operator of a journey's cluster. Unless that is the current cluster, build it in its place."""
        if self._operator is not None and self._journey == journey:
            return self._operator
        self.discard()
        lab = self.enter_context(Lab(f"gate-{journey.name}"))
        with reported(journey.cluster.__name__, lab):
            operator = self.enter_context(journey.cluster(lab))
            check_health(operator)
        lab.observe()
        self._journey = journey
        self._operator = operator
        return operator

    def discard(self) -> None:
        self._journey = None
        self._operator = None
        self.close()


@pytest.fixture(scope="module")
def clusters() -> Iterator[Clusters]:
    with Clusters() as clusters:
        yield clusters


@pytest.mark.parametrize(("journey", "scenario"), SCENARIOS)
def test_scenario(clusters: Clusters, journey: Journey, scenario: Callable[[Operator], None]) -> None:
    """After a failure, the next scenario gets a new cluster."""
    operator = clusters.of(journey)
    try:
        with reported(scenario.__name__, operator.lab):
            scenario(operator)
            check_health(operator)
        operator.lab.observe()
    except BaseException:
        clusters.discard()
        raise
