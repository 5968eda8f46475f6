"""`kfctl init --basic-addons` on a real host that cannot reach the add-ons' sites."""

import json
import re

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(900)


def missing_addons(operator: Operator) -> list[str]:
    """Return the severities of the findings about add-ons that are not installed. Fails if there is any error."""
    findings = json.loads(operator.first.run("sh", "-c", "kfctl status -o json 2>/dev/null"))["findings"]
    return [each["severity"] for each in findings if each["reason"] == "AddonNotInstalled"]


def test_the_cluster_is_created_and_the_output_says_what_to_run() -> None:
    with Lab("basic-addons") as lab:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
        operator.install()
        operator.checks_status = True
        print(output := operator.init("--control-plane-workloads", "--basic-addons"))
        assert missing_addons(operator) == ["warning", "warning"]
        checks.deploy_echo(operator)

        (command,) = {*re.findall(r"`(kfctl config view .*?)`", output)}
        print(operator.first.run("sh", "-c", command))
        assert missing_addons(operator) == ["warning", "warning"]

        print(operator.first.run(*operator.change_command({"addons": []})))
        assert missing_addons(operator) == []
