"""Upgrade by a patch release and then by two minor versions, under load, in every run mode; then roll back.

Run in order.
"""

from __future__ import annotations

import json
import re
from functools import partial

import pytest

from tests.lab import Host, Lab, bundle
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.support.cluster import checks, run_modes, web
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(4200)

OLD, PATCH, BETWEEN, NEW = "v1.32.2", "v1.32.3", PREVIOUS_MINOR, CURRENT
UMOUNT = "/usr/bin/umount"
IMAGES = ("ctr", "--namespace=k8s.io", "images")
OWNERS_IMAGE = f"registry.k8s.io/kube-proxy:{PATCH}"
"""The worker has this image before Kubefort needs it, as if the kubelet had pulled it."""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 3, 1)
    run_modes.one_in_each(operator)
    operator.build_from_file()
    web.deploy(operator)
    operator.add_bundle(bundle.ensure(PATCH))
    (worker,) = operator.workers
    worker.put(bundle.ensure(PATCH) / "images/kube-proxy.tar", "/root/kube-proxy.tar")
    worker.run(*IMAGES, "import", "--digests=false", "/root/kube-proxy.tar")
    return operator


def unfinished_operations(operator: Operator) -> list[str]:
    """Return the statuses of the upgrades to BETWEEN and NEW that have not succeeded, in that order."""
    listed = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
    status = {each["title"]: each["status"] for each in listed}
    return [each for version in (BETWEEN, NEW) if (each := status[f"Upgrade to {version}"]) != "succeeded"]


def test_missing_binary_is_reported_before_anything_changes(operator: Operator) -> None:
    (worker,) = operator.workers
    worker.run("mv", UMOUNT, f"{UMOUNT}.away")
    try:
        _, planned = operator.first.run_coded("kfctl", "upgrade", "plan", PATCH, check=False, timeout=180)
        code, output = operator.first.run_coded("kfctl", "upgrade", "apply", PATCH, check=False, timeout=300)
    finally:
        worker.run("mv", f"{UMOUNT}.away", UMOUNT)
    assert "preflight would fail on w1: [FileExisting-umount]" in planned
    assert planned.count("preflight would fail") == 1, planned
    assert (code, "w1: [FileExisting-umount]" in output) == (1, True), output
    assert not any(host.exists(f"/opt/kubefort/bin/{PATCH}") for host in operator.hosts)


def test_patch_upgrade_causes_no_downtime(operator: Operator) -> None:
    with web.no_downtime(operator, PATCH):
        operator.kfctl("upgrade", "apply", PATCH, timeout=1500)
    assert checks.kubelets(operator) == {PATCH}


def test_two_minors_finish_under_load_after_a_pause_and_a_killed_kfctl(operator: Operator) -> None:
    for version in (BETWEEN, NEW):
        operator.add_bundle(bundle.ensure(version))
    command = ("upgrade", "apply", NEW, "--yes", "--multi-minor")
    assert f"Upgrade to {NEW}" in operator.kfctl(*command, "--dry-run")
    with web.no_downtime(operator, f"{BETWEEN} and {NEW}"):
        with BackgroundCommand(operator.first, "kfctl", *command) as background:
            background.wait_for("queued: ", 300)
            running = json.loads(operator.first.run("kfctl", "upgrade", "status", "-o", "json"))["operation"]
            background.wait_for("Roll out kube-proxy", 1500)  # early enough for the pause to precede the worker's drain
            operator.kfctl("operation", "pause", running["id"])
            background.wait()
        assert checks.kubelets(operator) == {PATCH, BETWEEN}
        assert unfinished_operations(operator) == ["paused", "queued"]
        with BackgroundCommand(operator.first, "kfctl", *command) as background:
            background.wait_for("queued: ", 120)
            background.signal("KILL")
        assert unfinished_operations(operator) == ["running", "queued"]
        operator.retry("both upgrades have succeeded", lambda: not unfinished_operations(operator), 2100)
    operations = json.loads(operator.first.run("kfctl", "operation", "list", "--output=json"))
    ended = [each["title"] for each in operations if (each["kind"], each["status"]) == ("upgrade", "succeeded")]
    assert sorted(ended) == [f"Upgrade to {version}" for version in (PATCH, BETWEEN, NEW)]
    assert checks.kubelets(operator) == {NEW}
    for host, mode in zip(operator.control_planes, run_modes.MODES, strict=True):
        assert [run_modes.active_modes(host, name) for name in run_modes.COMPONENTS] == [[mode]] * 4
    checks.healthy(operator)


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
