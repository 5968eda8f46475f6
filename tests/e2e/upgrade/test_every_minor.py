"""Upgrade through every packaged minor version. A drain needs two hosts, so there are two."""

import pytest

from tests.lab import Lab, artifacts, bundle
from tests.support.cluster import checks, web
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(5400)

VERSIONS = [*{artifacts.minor(version): version for version in artifacts.PACKAGED}.values()]


def test_a_workload_survives_every_upgrade(lab: Lab) -> None:
    lab.down()
    operator = Operator.with_hosts(lab, "trixie", VERSIONS[0], 1, 1, with_vip=False)
    operator.build_from_file()
    checks.deploy_echo(operator)
    web.deploy(operator)
    for version in VERSIONS[1:]:
        operator.add_bundle(bundle.ensure(version))
        operator.kfctl("upgrade", "apply", version, "--yes", timeout=900)
        assert checks.kubelets(operator) == {version}
        assert operator.get("poddisruptionbudget", web.NAME)["spec"]["minAvailable"] == 2
        operator.kubectl("rollout", "status", f"deployment/{web.NAME}", "--timeout=120s", timeout=150)
        checks.healthy(operator)
        checks.pod_network_works(operator)
