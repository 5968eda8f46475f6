"""Upgrades to bundles whose API server does not work, on a cluster with a single host. Run in order."""

import json
from pathlib import Path

import pytest

from tests.lab import Lab, archive, bundle, image, rootfs
from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR
from tests.lab.shell import LabError
from tests.support.cluster import checks
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)

OLD, NEW = PREVIOUS_MINOR, CURRENT
BROKEN = "/root/broken"
LAST_LINE = "the storage layer is missing from this build"
CANNOT_EXECUTE = "\x7fELF for another machine"
EXITS = f"""#!/bin/busybox sh
for each in "$@"; do [ "$each" = --version ] && echo Kubernetes {NEW} && exit 0; done
echo "{LAST_LINE}" >&2
exit 1
"""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", OLD, 1, 0, with_vip=False)
    operator.build()
    operator.first.put(bundle.ensure(NEW), BROKEN)
    return operator


def add_bundle(operator: Operator, directory: Path, api_server: str) -> None:
    """Add the bundle of NEW, with an API server image whose binary has this content."""
    manifest, ref = (
        json.loads((bundle.ensure(NEW) / "manifest.json").read_text()),
        bundle.references(NEW)["kube-apiserver"],
    )
    binary, target = directory / "binary", directory / "images/kube-apiserver.tar"
    binary.write_text(api_server)
    target.parent.mkdir()
    busybox = rootfs.files(image.ensure("trixie"), ["/bin/busybox"], [], directory / "busybox")
    archive.write(
        archive.Image(ref, ["kube-apiserver"], busybox | {"usr/local/bin/kube-apiserver": binary}, {}), target
    )
    next(each for each in manifest["artifacts"] if each.get("ref") == ref).update(
        bundle.listed(directory, "image", target)
    )
    operator.first.put(target, f"{BROKEN}/images/kube-apiserver.tar")
    operator.first.write(f"{BROKEN}/manifest.json", json.dumps(manifest))
    operator.kfctl("bundle", "add", BROKEN)


def failed_upgrade(operator: Operator) -> dict[str, str]:
    """Run an upgrade that must not succeed, and return its operation."""
    with pytest.raises(LabError):
        operator.kfctl("upgrade", "apply", NEW, "--yes")
    operator.kfctl("upgrade", "status")
    return dict(json.loads(operator.first.run("kfctl", "upgrade", "status", "-o", "json"))["operation"])


def assert_old_and_schedulable(operator: Operator) -> None:
    assert json.loads(operator.kubectl("get", "--raw", "/version"))["gitVersion"] == OLD
    assert checks.kubelets(operator) == {OLD}
    assert not operator.get("node", "cp1")["spec"].get("unschedulable")


def test_image_that_cannot_execute_stops_nothing(operator: Operator, tmp_path: Path) -> None:
    add_bundle(operator, tmp_path, CANNOT_EXECUTE)
    before = operator.first.run("pgrep", "-x", "kube-apiserver|kubelet|etcd")
    operation = failed_upgrade(operator)
    assert operation["status"] == "failed"
    (failure,) = operation["error"].splitlines()[1:]
    assert all(fact in failure for fact in ("cp1", f"kube-apiserver:{NEW}", "exec format error"))
    assert operator.first.run("pgrep", "-x", "kube-apiserver|kubelet|etcd") == before
    assert "kubefort-smoke-test" not in operator.first.run("ctr", "-n", "k8s.io", "containers", "ls", "-q")
    assert_old_and_schedulable(operator)


def test_host_whose_api_server_exits_is_reverted(operator: Operator, tmp_path: Path) -> None:
    add_bundle(operator, tmp_path, EXITS)
    operation = failed_upgrade(operator)
    assert operation["status"] == "paused"
    assert LAST_LINE in operation["error"]
    assert_old_and_schedulable(operator)


def test_running_upgrade_is_rolled_back(operator: Operator) -> None:
    paused = json.loads(operator.first.run("kfctl", "upgrade", "status", "-o", "json"))["operation"]["id"]
    with BackgroundCommand(operator.first, "kfctl", "operation", "resume", paused) as background:
        background.wait_for("kube-apiserver on cp1 to be healthy", 300)
        operator.kfctl("upgrade", "rollback", "--yes", timeout=400)
    assert_old_and_schedulable(operator)
