"""Kubefort reads from a snapshot what a real API server wrote, and earlier encryption keys still decrypt it."""

from pathlib import Path
from typing import Any

from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.lifecycle.backups import snapshot_contents
from kubefort_coordinator.lifecycle.backups.snapshot_files import save

from tests.lab.artifacts import CURRENT
from tests.support.parity.api_server import api_server


def system_object(kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": "kube-system"}, **fields}


async def test_a_snapshot_from_before_two_key_rotations(tmp_path: Path) -> None:
    pki, config, file = Pki(tmp_path / "pki"), tmp_path / "encryption.yaml", tmp_path / "snapshot.db"
    for version in (1, 2, 3):
        pki.ensure_key("encryption", version, "ECDSA-P256")
    key, stored = "/registry/secrets/kube-system/password", b""
    for version in (1, 3):
        config.write_bytes(pki.secret("encryption-config", (version,)))
        (directory := tmp_path / str(version)).mkdir()
        async with api_server(directory, CURRENT, f"--encryption-provider-config={config}") as server:
            pair, api = server.ca.issue("client"), server.client
            async with EtcdClient([server.etcd_url], server.ca.certificate, pair.certificate, pair.key) as etcd:
                if version == 3:
                    await etcd.put(key, stored)
                    secret = await api.get("Secret", "password", "kube-system")
                    assert (secret or {})["data"] == {"a": "YQ=="}
                    continue
                lease = {"apiVersion": "coordination.k8s.io/v1", "spec": {"renewTime": "2027-01-15T08:00:00.000000Z"}}
                settings = "kind: ClusterConfiguration\nkubernetesVersion: v1.32.1\n"
                await api.apply(system_object("Lease", "kube-controller-manager", **lease))
                await api.apply(system_object("Secret", "password", data={"a": "YQ=="}))
                await api.apply(system_object("ConfigMap", "kubeadm-config", data={"ClusterConfiguration": settings}))
                await api.apply(
                    system_object("ConfigMap", "kube-root-ca.crt", data={"ca.crt": server.ca.certificate.decode()})
                )
                await save(etcd.snapshot(server.etcd_url), file)
                stored, cas = await etcd.get(key) or b"", snapshot_contents.ca_digests(server.ca.certificate)
    assert len(cas) == 1
    assert snapshot_contents.read(file) == snapshot_contents.SnapshotContents(
        "v1.32.1", 1_800_000_000, (*pki.encryption_key_names((1,)),), cas
    )
