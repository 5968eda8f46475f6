"""A disk fills up while a bundle or an artifact is written: the error says so, and a retry succeeds."""

import json

import pytest

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.errors import FAILED, fails
from tests.support.cluster.operator import BUNDLE, Operator

pytestmark = pytest.mark.timeout(1200)
VERSION, NEXT = CURRENT, "v1.34.99"
BUNDLES = "/var/lib/kubefort/coordinator/bundles"
FILL = """until [ -e "$1" ]; do :; done
exec fallocate --length=$(($(stat -f -c "%a * %S" /var/lib) - 50 * 1048576)) /var/lib/.lab-fill"""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", VERSION, 1, 1, with_vip=False)
    operator.install()
    operator.init()
    return operator


def test_disk_fills_up_during_bundle_add(operator: Operator) -> None:
    """The added bundle is a copy of the cluster's bundle with a different version number."""
    first = operator.first
    first.run("cp", "-r", BUNDLE, "/root/next", timeout=120)
    manifest = json.loads(first.read(f"{BUNDLE}/manifest.json"))
    first.write("/root/next/manifest.json", json.dumps(manifest | {"kubernetesVersion": NEXT}))
    add = ("kfctl", "bundle", "add", "/root/next")
    # Wait and fill on the host itself, because the copy can take less than a second.
    filling = first.popen("sh", "-c", FILL, "sh", f"{BUNDLES}/.{NEXT}.new")
    try:
        with BackgroundCommand(first, *add) as adding:
            code, output = adding.wait(120)
    finally:
        filling.kill()
        first.free_disk("/var/lib")
    assert code == FAILED, output
    assert f"no space left in {BUNDLES}" in output, output
    assert f"df -h {BUNDLES}" in output, output
    assert first.run("ls", "-A", BUNDLES).split() == [VERSION]
    first.run(*add, timeout=120)
    first.run("kfctl", "verify", f"{BUNDLES}/{NEXT}", timeout=120)
    operator.retry("the node is Ready", lambda: checks.condition(operator.get("node", first.name), "Ready"), 120)


def test_disk_fills_up_during_artifact_download(operator: Operator) -> None:
    worker = operator.workers[0]
    join = operator.token()
    worker.fill_disk("/var/lib", leave_mib=50)
    try:
        fails(worker, *join, says=(r"\[DiskSpace\]", "df -h /var/lib"))
        with BackgroundCommand(worker, *join, "--ignore-preflight-errors=DiskSpace") as joining:
            joining.wait_for(r"No space left on device[\s\S]*df -h /var/lib", 120)
            worker.free_disk("/var/lib")
            joining.succeed()
    finally:
        worker.free_disk("/var/lib")
    assert ".part" not in worker.run("ls", "/var/lib/kubefort/artifacts")
    checks.nodes_ready(operator)
