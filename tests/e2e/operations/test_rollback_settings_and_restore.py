"""A rollback and new settings under load, and a restore that keeps the surviving member's data. Run in order."""

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, restores, web
from tests.support.cluster.operator import CLUSTER_FILE, Operator

pytestmark = pytest.mark.timeout(2400)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", PREVIOUS_MINOR, 3, 1)
    operator.build_from_file()
    checks.deploy_echo(operator)
    web.deploy(operator)
    yield operator
    print(operator.steps.table())


def test_rollback_causes_no_downtime(operator: Operator) -> None:
    operator.add_bundle(bundle.ensure(CURRENT))
    operator.kfctl("upgrade", "apply", CURRENT, "--yes", timeout=900)
    with web.no_downtime(operator, "rollback"):
        operator.kfctl("upgrade", "rollback", "--yes", timeout=900)
    assert checks.kubelets(operator) == {PREVIOUS_MINOR}
    checks.healthy(operator)


def test_new_settings_cause_no_downtime(operator: Operator) -> None:
    operator.settings |= {
        "components": {"kube-apiserver": {"extraArgs": {"event-ttl": "2h"}}},
        "kubelet": {"maxPods": 42},
    }
    operator.first.write(CLUSTER_FILE, operator.cluster_file())
    with web.no_downtime(operator, "new settings"):
        operator.kfctl("apply", "-f", CLUSTER_FILE)
    for host in operator.control_planes:
        assert "--event-ttl=2h" in host.run("pgrep", "-ax", "kube-apiserver")
    for host in operator.hosts:
        running = json.loads(operator.kubectl("get", f"--raw=/api/v1/nodes/{host.name}/proxy/configz"))
        assert running["kubeletconfig"]["maxPods"] == 42
    operator.kfctl("plan", "-f", CLUSTER_FILE)  # exits with 3 if changes remain
    checks.view_changes_nothing(operator)


def test_a_backup_brings_back_a_lost_coordinator_and_a_lost_quorum(
    operator: Operator, lab: Lab, tmp_path: Path
) -> None:
    coordinator, survivor, third = operator.control_planes
    operator.lead_coordinators(coordinator)
    operator.change({"store": "sqlite"})
    operator.retry("one coordinator", lambda: not survivor.exists("/var/lib/kubefort/coordinator"), 60)
    worker = operator.workers[0].name
    operator.kubectl("create", "secret", "generic", "saved", "--from-literal=word=kept")
    backup = restores.back_up(coordinator, tmp_path)
    operator.kubectl("create", "secret", "generic", "after-the-backup")
    pod = checks.echo_pods(operator)[worker]

    lab.cut_power(coordinator, third)
    operator.control_planes[:] = [survivor]
    restore = restores.prepare_restore(operator, survivor, backup, coordinator, third)
    with operator.steps.step("kfctl restore"):
        print(survivor.run(*restore, "--yes", timeout=900))
    operator.retry("the agents find the coordinator", lambda: restores.connected(survivor) == {"cp2", worker}, 300)
    operator.kfctl("etcd", "snapshot", "add", restores.BACKUP, "last")
    for lost in (coordinator, third):
        operator.kfctl("node", "remove", lost.name, "--no-drain", "--force", "--yes")

    secrets = {each["metadata"]["name"]: each.get("data") for each in operator.get("secrets")["items"]}
    saved = {"word": base64.b64encode(b"kept").decode()}
    assert secrets == {"saved": saved, "after-the-backup": None}, "the surviving member is newer than the backup"
    checks.nodes_ready(operator)
    checks.etcd_healthy(operator)
    checks.nothing_to_change(operator)
    assert checks.echo_pods(operator)[worker] == pod, "the workload must keep running"
