"""A host without Python, containerd, runc, Docker and CNI plugins gets its runtime from the bundle. Run in order."""

import json

import pytest

from tests.lab import Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import leftovers, web
from tests.support.cluster.bare_host import PURGE
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1200)

OLD, NEW = PREVIOUS_MINOR, CURRENT


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    bundle.ensure(NEW)
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 0, with_vip=False)
    operator.first.run("sh", "-ec", PURGE, timeout=120)
    operator.install()
    return operator


@pytest.fixture(scope="module")
def bare(operator: Operator) -> leftovers.Snapshot:
    return leftovers.snapshot(operator.first)


def check_runtime(operator: Operator, version: str) -> None:
    """Assert that the node runs the containerd and has the plugins of this bundle, and that the Service answers."""
    lines = json.loads((bundle.ensure(version) / "manifest.json").read_text())["artifacts"]
    found = {line["name"]: line for line in lines if line["kind"] in ("runtime", "cni")}
    expected = found["containerd"]["version"]
    node = f"node/{operator.first.name}"
    operator.retry(
        f"the kubelet reports containerd {expected}",
        lambda: expected in operator.get(node)["status"]["nodeInfo"]["containerRuntimeVersion"],
        60,
    )
    operator.retry("kfctl shows the runtime", lambda: f"{expected} (bundle)" in operator.kfctl("nodes"), 30)
    assert operator.first.run("sha256sum", "/opt/cni/bin/bridge").split()[0] == found["bridge"]["sha256"]
    url = f"http://{operator.get(f'service/{web.NAME}')['spec']['clusterIP']}:8081"
    operator.retry("the Service answers", lambda: "here" in operator.first.run("curl", "-sm2", url), 90)


def test_init_installs_the_runtime(operator: Operator, bare: leftovers.Snapshot) -> None:
    print(operator.init())
    daemon_set = json.loads(web.manifest())["items"][0] | {"kind": "DaemonSet"}  # a drain leaves its pod running
    del daemon_set["spec"]["replicas"]
    operator.kubectl("create", "-f", "-", stdin=json.dumps(daemon_set).encode())
    operator.kubectl("create", "service", "clusterip", web.NAME, "--tcp=8081")
    check_runtime(operator, OLD)


def test_upgrade_replaces_containerd_and_keeps_pods_running(operator: Operator) -> None:
    before = operator.first.run("pgrep", "-f", "^httpd")
    operator.add_bundle(bundle.ensure(NEW))
    operator.kfctl("upgrade", "apply", NEW, "--yes")
    check_runtime(operator, NEW)
    assert operator.first.run("pgrep", "-f", "^httpd") == before


def test_rollback_restores_containerd(operator: Operator) -> None:
    operator.kfctl("upgrade", "rollback", "--yes")
    check_runtime(operator, OLD)


def test_reset_leaves_nothing(operator: Operator, bare: leftovers.Snapshot) -> None:
    host = operator.first
    operator.kfctl("node", "remove", host.name, "--no-drain", "--yes", "--force")
    leftovers.delete_retained_etcd_data(host)
    assert leftovers.differences(bare, leftovers.snapshot(host)) == []
    assert host.run("sh", "-c", "ls -d /var/lib/containerd /run/containerd 2>/dev/null; pgrep -l containerd; :") == ""
