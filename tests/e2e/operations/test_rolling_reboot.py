"""A rolling reboot of three control-plane hosts and two workers fails no request to the API or to a Service."""

from __future__ import annotations

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import rolling_reboot, services
from tests.support.cluster.operator import Operator

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]


def test_rebooting_all_hosts_causes_no_downtime(lab: Lab) -> None:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 2)
    services.configure(operator, 4)
    operator.build_from_file()
    rolling_reboot.without_downtime(operator, rolling_reboot.deploy(operator))
    print(operator.steps.table())
