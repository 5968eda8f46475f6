"""After three upgrades, no host has the files of an old version, and a rollback still works."""

import json
import re
from functools import partial

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(2400)

OLD, PATCH, BETWEEN, NEW = "v1.32.2", "v1.32.3", PREVIOUS_MINOR, CURRENT
IMAGES = ("ctr", "--namespace=k8s.io", "images")
OWNERS_IMAGE = f"registry.k8s.io/kube-proxy:{PATCH}"
"""The worker has this image before Kubefort needs it, as if the kubelet had pulled it."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    """A control-plane host and a worker. Each run mode stores its files elsewhere, so each has a component."""
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 1)
    operator.settings["components"] = {
        "kube-scheduler": {"runMode": "docker"},
        "kube-controller-manager": {"runMode": "systemd"},
    }
    operator.build_from_file()
    (worker,) = operator.workers
    worker.put(bundle.ensure(PATCH) / "images/kube-proxy.tar", "/root/kube-proxy.tar")
    worker.run(*IMAGES, "import", "--digests=false", "/root/kube-proxy.tar")
    return operator


def stored_versions(host: Host) -> dict[str, set[str]]:
    """Return what a host stores for Kubernetes → the versions of which it has any. OWNERS_IMAGE does not count."""
    images = host.run(*IMAGES, "list", "--quiet").split()
    if host.exists("/run/docker.sock"):
        images += host.run("docker", "images", "--format={{.Repository}}:{{.Tag}}").split()
    if host.name.startswith("w"):
        images.remove(OWNERS_IMAGE)
    versions_by_checksum: dict[str, set[str]] = {}
    for version in (OLD, PATCH, BETWEEN, NEW):
        for artifact in json.loads((bundle.ensure(version) / "manifest.json").read_text())["artifacts"]:
            versions_by_checksum.setdefault(artifact["sha256"], set()).add(version)
    downloads: set[str] = set()
    for checksum in host.run("ls", "/var/lib/kubefort/artifacts").split():
        versions = versions_by_checksum.get(checksum, {checksum})
        if len(versions) == 1:  # a file that several bundles share says nothing
            downloads |= versions
    stored = {
        "binaries": set(host.run("ls", "/opt/kubefort/bin").split()),
        "images": set(re.findall(r"/kube-[a-z-]+:(v\S+)", " ".join(images))),
        "downloads": downloads,
    }
    if host.name.startswith("cp"):
        stored["bundles"] = set(host.run("ls", "-A", "/var/lib/kubefort/coordinator/bundles").split())
    return stored


def stores_exactly(host: Host, expected: dict[str, set[str]]) -> bool:
    return stored_versions(host) == expected


def wait_until_only_stored(operator: Operator, running: str) -> None:
    """Wait until the hosts have only the files of `running`, and each coordinator only the last upgrade's bundles."""
    for host in operator.hosts:
        expected = {"binaries": {running}, "images": {running}, "downloads": {running}}
        if host in operator.control_planes:
            expected["bundles"] = {BETWEEN, NEW}
        try:
            operator.retry(f"{host.name} has only {expected}", partial(stores_exactly, host, expected), 150, 3.0)
        finally:
            print(host.name, stored_versions(host))


def test_three_upgrades_leave_no_old_files_and_a_rollback_works(operator: Operator) -> None:
    for version in (PATCH, BETWEEN, NEW):
        operator.add_bundle(bundle.ensure(version))
        operator.kfctl("upgrade", "apply", version, "--yes", timeout=1500)
    assert checks.kubelets(operator) == {NEW}
    wait_until_only_stored(operator, NEW)
    listed = json.loads(operator.kfctl("bundle", "list", "--output=json"))
    kept_for = {entry["kubernetesVersion"]: entry["keptFor"] for entry in listed}
    assert kept_for == {BETWEEN: ["rollback"], NEW: ["running"]}
    (worker,) = operator.workers
    owners_image = worker.run(*IMAGES, "list", f"name=={OWNERS_IMAGE}")
    assert OWNERS_IMAGE in owners_image
    assert "pinned" not in owners_image

    operator.kfctl("upgrade", "rollback", "--yes", timeout=1500)
    assert checks.kubelets(operator) == {BETWEEN}
    checks.healthy(operator)
    wait_until_only_stored(operator, BETWEEN)
