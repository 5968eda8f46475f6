"""One host loses power, and returns with damage to what containerd and Docker keep on disk. Run in order."""

import json
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.lab import Lab, postgres
from tests.lab.artifacts import CURRENT
from tests.support.cluster import database, registry
from tests.support.cluster.operator import Operator
from tests.support.kfctl.fixes import commands

pytestmark = pytest.mark.timeout(600)

CONTAINERD = "/var/lib/containerd"
RECORDS = f"{CONTAINERD}/io.containerd.metadata.v1.bolt/meta.db"
ZERO_RECORDS = f"size=$(stat -c %s {RECORDS}); truncate -s 8K {RECORDS}; truncate -s $size {RECORDS}"
SNAPSHOTS = f"{CONTAINERD}/io.containerd.snapshotter.v1.overlayfs/metadata.db"
LAYERS = f"{CONTAINERD}/io.containerd.snapshotter.v1.overlayfs/snapshots/*/fs"


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Iterator[Operator]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0, with_vip=False)
    operator.settings["components"] = {"kube-scheduler": {"runMode": "docker"}}
    with registry.running(operator) as running:
        image = running.push(postgres.ensure(), "postgres", "1")
        operator.build_from_file()
        database.deploy(operator, operator.first, image)
        yield operator


def boot_with(operator: Operator, damage: str = "") -> None:
    """Cut the power, and boot. The script `damage` runs first, while the pods still run and the runtimes do not."""
    host = operator.first
    if damage:
        host.run("systemctl", "stop", "kubefort-agent", "kubelet", "docker.socket", "docker", "containerd")
        host.run("sh", "-ec", f"{damage}; sync -f {CONTAINERD}")
    operator.lab.cut_power()
    operator.lab.restore_power()


def wait_until_healthy(operator: Operator) -> None:
    rows = f"SELECT id FROM {database.TABLE}"
    operator.retry("PostgreSQL has its row", lambda: database.query(operator.first, rows), 180)
    operator.retry("kfctl status is healthy", lambda: operator.first.run("kfctl", "status"), 120)


def repairs(operator: Operator) -> list[str]:
    """Return the agent's log lines about repairs in this boot."""
    log = operator.first.run("journalctl", "--boot", "--unit=kubefort-agent", "--output=short-monotonic")
    found = [
        line for line in log.splitlines() if re.search("ImageRepaired|StateMovedAside.*/(containerd|docker)/", line)
    ]
    print(*found, sep="\n")
    return found


def test_an_image_that_was_just_pulled_survives(operator: Operator) -> None:
    time.sleep(3)
    boot_with(operator)
    wait_until_healthy(operator)
    assert repairs(operator) == []


def emptied(name: str) -> str:
    """Return a script that empties a binary in all images. A running binary cannot be truncated."""
    found = f"$(find {LAYERS} /var/lib/docker/overlay2/*/diff -type f -name {name})"
    return f"for file in {found}; do rm $file; install /dev/null $file; done"


def test_a_new_pod_gets_a_repaired_image(operator: Operator) -> None:
    operator.first.run("sh", "-ec", emptied("entrypoint"))
    operator.kubectl("delete", "pod", "postgres-0")
    wait_until_healthy(operator)
    assert "postgres" in str(repairs(operator))


def test_the_control_plane_returns_with_emptied_images(operator: Operator) -> None:
    boot_with(operator, f"{emptied('pause')}; {emptied('kube-scheduler')}")
    wait_until_healthy(operator)
    assert all(name in str(repairs(operator)) for name in ("pause", "kube-scheduler"))


@pytest.mark.parametrize("file", [RECORDS, f"{RECORDS} {SNAPSHOTS}"], ids=["records", "both"])
def test_the_host_returns_with_an_empty_database(operator: Operator, file: str) -> None:
    boot_with(operator, f"truncate -s 0 {file}")
    wait_until_healthy(operator)


def test_a_database_that_is_lost_while_pods_run_starts_no_second_postgresql(operator: Operator) -> None:
    host = operator.first
    postmasters = ("pgrep", "--full", "^postgres: checkpointer")
    before = host.run(*postmasters)
    host.run("sh", "-ec", f"rm {RECORDS}; systemctl restart --no-block containerd")
    doctor = ("sh", "-c", "kfctl doctor -o json 2>/dev/null || true")
    operator.retry("doctor asks for a reboot", lambda: "RuntimeNeedsReboot" in host.run(*doctor), 120)
    assert (host.run(*postmasters), "waits" in host.run("journalctl", "--boot", "--unit=containerd")) == (before, True)
    host.run("sync", "-f", CONTAINERD)
    boot_with(operator)
    wait_until_healthy(operator)


def test_damaged_databases_are_rebuilt(operator: Operator) -> None:
    boot_with(operator, f"{ZERO_RECORDS}; echo '{{' >/var/lib/docker/image/overlay2/repositories.json")
    wait_until_healthy(operator)
    assert all(name in str(repairs(operator)) for name in ("meta.db", "repositories.json"))


def test_the_fix_is_named_if_containerd_has_another_user(operator: Operator) -> None:
    host = operator.first
    host.run("ctr", "--namespace=owner", "snapshots", "prepare", "precious")
    host.run("ctr", "--namespace=owner", "snapshots", "label", "precious", "containerd.io/gc.root=yes")
    boot_with(operator, ZERO_RECORDS)

    def findings() -> list[Any]:
        output = host.run("sh", "-c", "kfctl doctor -o json 2>/dev/null || true")
        return [each for each in json.loads(output or "[]") if each.get("subject") == "ContainerdDamaged"]

    operator.retry("doctor names the damage", findings, 120)
    (found,) = findings()
    assert "owner" in found["message"]
    assert repairs(operator) == []
    host.run("sh", "-ec", commands(found, "run")[0].replace("systemctl reboot", "sync -f ."))
    boot_with(operator)
    wait_until_healthy(operator)
