"""Run the package's removal scripts in a mount namespace, with /etc, /run and /var/lib replaced by a test's files."""

import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY

SCRIPTS = REPOSITORY / "packaging/scripts"
PLACES = ("etc", "run", "var/lib", "usr/lib/kubefort")
STATE, COORDINATOR = "var/lib/kubefort", "var/lib/kubefort/coordinator"

FLEET = {f"{COORDINATOR}/{name}" for name in ("kubefort.db", "pki/fleet-ca.key", "pki/snapshots.key")}
CLUSTER = {f"{COORDINATOR}/{name}" for name in ("pki/cluster/ca.key", "secrets/encryption-config")}
RETIRED = {f"{COORDINATOR}/retired-1/cluster/ca.key"}
ENROLLED = {f"{STATE}/identity/tls.crt", f"{STATE}/spec.json", f"{STATE}/reached", "etc/kubefort/agent.yaml"}
OPERATORS = {"etc/kubefort/cluster.yaml", "etc/kubefort/kfctl-prod.json", "etc/kubefort/coordinator.age"}


def left_after(root: Path, names: set[str], argument: str) -> set[str]:
    """Create the files, run prerm and postrm with the argument, and return the files that are left."""
    for place in PLACES:
        (root / place).mkdir(parents=True, exist_ok=True)
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text('[{"key":"cluster"}]')
    scripts = (SCRIPTS / "prerm", SCRIPTS / "postrm")
    mounts = [f"[ ! -d /{place} ] || mount --bind {root / place} /{place}" for place in PLACES]
    commands = "\n".join((*mounts, *(f"sh {script} {argument}" for script in scripts)))
    subprocess.run(["unshare", "--mount", "sh", "-ec", commands], check=True, timeout=60)
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


@pytest.mark.parametrize("argument", ["purge", "remove", "upgrade", "0", "1"])  # dpkg's, then rpm's
def test_removal_keeps_the_keys_and_data_of_a_running_cluster(tmp_path: Path, argument: str) -> None:
    member = {f"{STATE}/{name}" for name in ("owned.json", "secrets/pki/ca.key", "snapshots/a.tar")}
    names = FLEET | CLUSTER | RETIRED | ENROLLED | member | {"var/lib/etcd/member/snap/db"}
    assert left_after(tmp_path, names, argument) == names


@pytest.mark.parametrize(
    "names",
    [
        FLEET,
        FLEET | RETIRED | {f"{COORDINATOR}/retired-1/snapshots/a.tar"},
        FLEET | RETIRED | {f"{COORDINATOR}/s3-credentials"},
        ENROLLED | {f"{STATE}/owned.json"},
        {f"{STATE}/snapshots/a.tar"},
        {f"{STATE}/secrets/encryption-config"},
    ],
    ids=["no cluster yet", "snapshots of an ended cluster", "snapshots in S3", "worker", "only snapshots", "only keys"],
)
def test_purge_keeps_what_may_still_be_needed(tmp_path: Path, names: set[str]) -> None:
    assert left_after(tmp_path, names, "purge") == names


def test_purge_after_a_reset_leaves_only_the_operator_s_files(tmp_path: Path) -> None:
    names = FLEET | RETIRED | ENROLLED | OPERATORS | {"etc/kubefort/kfctl.json", f"{STATE}/incoming/v1.34.3/.a.part"}
    assert left_after(tmp_path, names, "purge") == OPERATORS
    assert not (tmp_path / STATE).exists()


def test_purge_after_a_hand_back_keeps_what_the_kubelet_reads_and_the_snapshots(tmp_path: Path) -> None:
    resolv_conf = "etc/kubefort/resolv.conf"
    kept = {resolv_conf, "etc/kubefort/proxy.env", f"{STATE}/snapshots.handed-back/a.tar"}
    config = tmp_path / "used/var/lib/kubelet/config.yaml"
    config.parent.mkdir(parents=True)
    config.write_text(f"resolvConf: /{resolv_conf}\n")
    assert left_after(tmp_path / "used", kept | ENROLLED, "purge") == kept | {"var/lib/kubelet/config.yaml"}
    assert left_after(tmp_path / "unused", kept | ENROLLED, "purge") == kept - {resolv_conf}


@pytest.mark.parametrize("argument", ["remove", "0"])
def test_removal_from_a_member_saves_its_routes_and_succeeds_even_if_that_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, argument: str
) -> None:
    for name in ("systemctl", "kubefort-agent"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "{name} $1" >>{tmp_path}/calls\nexit 1\n')
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/usr/sbin")
    names = ENROLLED | {"run/systemd/system/is-running"}
    assert left_after(tmp_path / "root", names, argument) == names
    assert (tmp_path / "calls").read_text().splitlines()[:2] == ["systemctl stop", "kubefort-agent save-routes"]
