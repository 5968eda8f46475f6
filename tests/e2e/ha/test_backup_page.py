"""Follow docs/tasks/backups.md from a laptop and on a host that does not lead, then restore from S3 on new hosts.

The tests run in order. The S3 server (moto) runs on this machine, and listens only on the lab's bridge.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from kubefort.model.settings.cluster import S3
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup_file

from tests.lab import Host, Lab, bundle, each
from tests.lab.artifacts import CURRENT
from tests.support.cluster import restores
from tests.support.cluster.laptop import Laptop, get_access, new_laptop
from tests.support.cluster.operator import BUNDLE, Operator
from tests.support.servers import s3

pytestmark = pytest.mark.timeout(900)

KEY = encryption.new_key()
LOCAL_KEYS = "/var/lib/kubefort/coordinator/s3-credentials"
WRITTEN_FIRST = "written-before-the-laptop-saved"
WRITTEN_SECOND = "written-before-the-follower-saved"


@dataclass
class Site:
    """Three control-plane hosts and their store. `hash_flag` is the --ca-cert-hash that the operator has kept."""

    operator: Operator
    store: S3
    hash_flag: str = ""

    def cluster_file(self, credentials_file: str = "") -> str:
        bucket = {"bucket": self.store.bucket, "endpoint": self.store.endpoint, "prefix": "prod"}
        if credentials_file:
            bucket["credentialsFile"] = credentials_file
        settings = {"recipients": [encryption.public_key(KEY)], "s3": bucket}
        return json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "etcdSnapshots": settings})

    def follower(self) -> Host:
        (leader,) = self.operator.leaders()
        return next(host for host in reversed(self.operator.control_planes) if host != leader)

    def write(self, name: str) -> None:
        self.operator.kubectl("create", "configmap", name, f"--from-literal=word={name}")


@pytest.fixture(scope="module")
def site(lab: Lab) -> Iterator[Site]:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 3, 0)
    operator.settings["controlPlaneWorkloads"] = True
    operator.build_from_file()
    bridge_address = f"{operator.first.address.rpartition('.')[0]}.1"
    with s3.serving(bridge_address) as store:
        yield Site(operator, store)


@pytest.fixture(scope="module")
def laptop(site: Site) -> Iterator[Laptop]:
    with new_laptop() as machine:
        get_access(machine, "prod", site.operator)
        yield machine


def etcd_data_in(backup: Path, secret: str, directory: Path) -> bytes:
    snapshot_key = backup_file.read_state(backup, secret)["pki/snapshots.key"].decode()
    backup_file.decrypt_snapshot(backup, directory / "snapshot.db", snapshot_key)
    return (directory / "snapshot.db").read_bytes()


def newest_is_a_backup_in_s3(listing: str) -> bool:
    """Judge the output of `kfctl etcd snapshot list -o json`. The schedule may be saving a snapshot of its own."""
    newest = [snapshot for snapshot in json.loads(listing) if snapshot["name"].startswith("manual-")][-1]
    return bool(newest["uploaded"] and newest["backup"])


def test_keys_that_the_leader_lacks_are_no_success(site: Site) -> None:
    follower = site.follower()
    follower.write(LOCAL_KEYS, s3.CREDENTIALS, 0o600)
    follower.write("/root/backups.yaml", site.cluster_file())
    follower.run("kfctl", "apply", "-f", "/root/backups.yaml", "--yes", timeout=120)
    code, output = follower.run_coded("kfctl", "etcd", "snapshot", "save", check=False, timeout=180)
    assert (code, "credentialsFile" in output) == (1, True), output
    assert not newest_is_a_backup_in_s3(follower.run("kfctl", "etcd", "snapshot", "list", "-o", "json"))
    follower.run("rm", "--force", LOCAL_KEYS)


def test_from_a_laptop(site: Site, laptop: Laptop, tmp_path: Path) -> None:
    site.write(WRITTEN_FIRST)
    passphrase = restores.SECRET["KUBEFORT_PASSPHRASE"]
    laptop.kfctl("backup", "backup.tar", KUBEFORT_PASSPHRASE=passphrase)
    assert WRITTEN_FIRST.encode() in etcd_data_in(laptop.home / "backup.tar", passphrase, tmp_path)

    (laptop.home / "s3-credentials").write_text(s3.CREDENTIALS)
    (laptop.home / "cluster.yaml").write_text(site.cluster_file("s3-credentials"))
    laptop.kfctl("apply", "-f", "cluster.yaml")
    saved = laptop.kfctl("etcd", "snapshot", "save")
    assert newest_is_a_backup_in_s3(laptop.kfctl("etcd", "snapshot", "list", "-o", "json").stdout)
    (ca_cert_hash,) = set(re.findall("sha256:[0-9a-f]{64}", saved.stdout + saved.stderr))
    site.hash_flag = f"--ca-cert-hash={ca_cert_hash}"


def test_on_a_host_that_does_not_lead(site: Site, tmp_path: Path) -> None:
    def has_only_new_keys(host: Host) -> bool:
        stored = host.run("sh", "-c", "cat /var/lib/kubefort/coordinator/secrets/file-*")
        return "newer-secret" in stored and "very-secret" not in stored

    follower = site.follower()
    site.write(WRITTEN_SECOND)
    backup = restores.back_up(follower, tmp_path)
    assert WRITTEN_SECOND.encode() in etcd_data_in(backup, restores.SECRET["KUBEFORT_PASSPHRASE"], tmp_path)

    new_keys = s3.CREDENTIALS.replace("very-secret", "newer-secret")
    follower.write("/root/s3-credentials", new_keys, 0o600)
    follower.write("/root/backups.yaml", site.cluster_file("s3-credentials"))
    follower.run("kfctl", "apply", "-f", "/root/backups.yaml", timeout=120)
    print(follower.run("kfctl", "etcd", "snapshot", "save", timeout=180))
    assert newest_is_a_backup_in_s3(follower.run("kfctl", "etcd", "snapshot", "list", "-o", "json"))
    hosts = site.operator.control_planes
    site.operator.retry("every coordinator has only the new keys", lambda: all(map(has_only_new_keys, hosts)), 30)


def test_restore_from_s3_on_new_hosts(site: Site, lab: Lab) -> None:
    operator = site.operator
    lost = operator.hosts
    # The new hosts are created first, so that they get other addresses.
    control_plane, worker = lab.create_all(dict.fromkeys(("new1", "new2"), operator.suite))
    lab.remove(*lost)
    each(operator.install_on, (control_plane, worker))
    control_plane.put(bundle.ensure(operator.version), BUNDLE)
    control_plane.write("/root/key.txt", KEY, 0o600)
    control_plane.write("/root/s3-credentials", s3.CREDENTIALS, 0o600)

    source = (f"s3://{site.store.bucket}/prod", f"--s3-endpoint={site.store.endpoint}")
    flags = ("--identity=/root/key.txt", site.hash_flag, f"--bundle={BUNDLE}", "--yes")
    lost_flag = f"--lost={','.join(host.name for host in lost)}"
    keys = {"AWS_SHARED_CREDENTIALS_FILE": "/root/s3-credentials"}
    print(control_plane.run("kfctl", "restore", *source, *flags, lost_flag, env=keys, timeout=600))
    operator.control_planes[:] = [control_plane]
    restores.confirm_operators(control_plane)
    for name in (WRITTEN_FIRST, WRITTEN_SECOND):
        assert operator.get("configmap", name)["data"] == {"word": name}

    operator.workers.append(worker)
    operator.join(worker)
    assert {node["metadata"]["name"] for node in operator.get("nodes")["items"]} == {"new1", "new2"}
    control_plane.run("rm", "/root/s3-credentials")  # the restored coordinator has its keys from the backup
    operator.kfctl("etcd", "snapshot", "save", timeout=180)
    assert newest_is_a_backup_in_s3(operator.kfctl("etcd", "snapshot", "list", "-o", "json"))
