"""Upgrade and reboot the hosts in turn."""

import json

from tests.lab import bundle
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, rolling_reboot, services, web
from tests.support.cluster.operator import Operator


def an_upgrade_fails_no_request(operator: Operator) -> None:
    old_version = operator.version
    operator.add_bundle(bundle.ensure(CURRENT))
    with web.no_downtime(operator, "upgrade"):
        operator.kfctl("upgrade", "apply", CURRENT, "--yes", timeout=1500)
    operator.version = CURRENT
    pods = operator.get("pods", "--namespace=kube-system")["items"]
    images = {container["image"] for pod in pods for container in pod["spec"]["containers"]}
    assert not any(old_version in image for image in images), images
    assert "already" in operator.kfctl("upgrade", "plan", CURRENT)


def an_upgrade_is_rolled_back(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(CURRENT))
    operator.kfctl("upgrade", "apply", CURRENT, "--yes", timeout=1500)
    checks.cluster_works(operator)
    operator.lab.observe()
    plan = json.loads(operator.first.run("kfctl", "upgrade", "rollback", "--dry-run", "-o", "json"))
    assert {host["to"] for host in plan["hosts"]} == {operator.version}
    assert any(phase["lastTook"] > 0 for phase in plan["phases"])
    assert checks.kubelets(operator) == {CURRENT}, "a dry run changes nothing"
    operator.kfctl("upgrade", "rollback", "--yes", timeout=1500)


def an_upgrade_leaves_the_only_pod_in_place(operator: Operator) -> None:
    def pod_uids() -> list[str]:
        return [pod["metadata"]["uid"] for pod in operator.get("pods", f"--selector=app={services.NAME}")["items"]]

    (before,) = pod_uids()
    operator.add_bundle(bundle.ensure(CURRENT))
    operator.kfctl("upgrade", "apply", CURRENT, "--yes")
    operator.version = CURRENT
    assert pod_uids() == [before]


def the_coordinator_reboots_its_own_host(operator: Operator) -> None:
    before = rolling_reboot.boot_id(operator.first)
    rolling_reboot.reboot_all(operator, 300, interval=1)
    assert rolling_reboot.boot_id(operator.first) != before
