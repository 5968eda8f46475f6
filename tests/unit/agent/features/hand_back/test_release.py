"""A released host keeps everything that runs on it, and needs nothing that a purge of the package deletes."""

import os
from dataclasses import replace as replace_field

import pytest
import yaml
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import HandBackSpec, Node
from kubefort.system import files, paths
from kubefort_agent.core.components import kubelet
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.stagger import stagger
from kubefort_agent.features.hand_back.release import release
from kubefort_agent.system import header
from kubefort_agent.system.facts import HostFacts
from kubefort_agent.system.runtimes.containerd_config import BUNDLED_UNIT, has_bundled_unit
from msgspec.structs import replace

from tests.support.agent import reconciler
from tests.support.agent.specs import W1, make_cluster, make_spec

RELEASED = HandBackSpec("released", {"maxPods": 110, "clusterDomain": "cluster.local"})
SPEC = make_spec(make_cluster(pod_network="external"), W1, hand_back=RELEASED)
KUBELET_CONFIG = "{maxPods: 30, clusterDomain: cluster.local, tlsCertFile: /a, resolvConf: /etc/kubefort/resolv.conf}"
KUBELET_UNIT = "/etc/systemd/system/kubelet.service"


@pytest.fixture(autouse=True)
def member(host, place, monkeypatch):
    async def gather(root):
        return HostFacts()

    monkeypatch.setattr("kubefort_agent.system.facts.gather", gather)
    place("/var/lib/kubelet/config.yaml", header.of(kubelet.KUBELET_CONFIG).decode() + KUBELET_CONFIG)
    place("/var/lib/kubelet/pki/kubelet-serving.crt", "signed by the CA")
    place(KUBELET_UNIT, kubelet.unit(Context(SPEC, HostFacts())))
    place("/etc/systemd/system/containerd.service", f"{BUNDLED_UNIT} More.\n[Unit]\n")
    place("/etc/systemd/system/multi-user.target.wants/kubelet.service", "")
    place("/etc/resolv.conf", "nameserver 10.30.0.53\n")
    place("/etc/kubefort/resolv.conf", "nameserver 10.30.0.53\n")
    place("/opt/kubefort/bin/v1.36.2/kubelet", "the kubelet")
    files.link(host.path("/usr/local/bin/kubelet"), "/opt/kubefort/bin/v1.36.2/kubelet")
    files.link(host.path("/usr/local/bin/owners"), "/usr/bin/true")
    place("/var/lib/kubefort/units/kubelet.service", "digest")
    place("/var/lib/kubefort/secrets/pki/ca.key", "cached")
    place("/var/lib/kubefort/secrets/replaced/pki/ca.key.1", "an earlier key")
    place("/var/lib/kubefort/snapshots/a.tar", "a snapshot")


def contents(host):
    found = {}
    for path in host.root.rglob("*"):
        if path.is_symlink() or path.is_file():
            found[f"/{path.relative_to(host.root)}"] = os.readlink(path) if path.is_symlink() else path.read_text()
    return found


def kubelet_patch(host):
    return yaml.safe_load(host.path(paths.KUBEADM_PATCHES / "kubeletconfiguration+merge.yaml").read_text())


async def test_nothing_refers_to_the_agent_and_no_key_or_snapshot_is_lost(host):
    config = host.path(kubelet.KUBELET_CONFIG)
    os.utime(config, (1, 1))
    await release(host, SPEC)
    found = contents(host)
    assert found["/usr/local/bin/kubelet"] == "the kubelet"
    assert found["/usr/local/bin/owners"] == "/usr/bin/true"
    assert not host.path("/opt/kubefort/bin").exists()
    assert "kubefort" not in found[KUBELET_UNIT].lower()
    assert "ExecStart=/usr/local/bin/kubelet" in found[KUBELET_UNIT]
    assert not has_bundled_unit(host.root)
    assert (config.read_text(), config.stat().st_mtime) == (KUBELET_CONFIG, 1)
    assert host.path("/var/lib/kubelet/pki/kubelet.crt").read_text() == "signed by the CA"
    assert {path: text for path, text in found.items() if path.startswith("/var/lib/kubefort")} == {
        "/var/lib/kubefort/secrets.handed-back/replaced/pki/ca.key.1": "an earlier key",
        "/var/lib/kubefort/snapshots.handed-back/a.tar": "a snapshot",
    }


async def test_the_unit_that_orders_the_start_of_etcd_is_removed(host):
    first, second = (Node(f"cp{n}", f"10.0.0.{n}", "control-plane") for n in (1, 2))
    for resource in stagger(replace(SPEC, node=first, peers=(second,))):
        await resource.apply(host)
    assert len([path for path in contents(host) if "stagger" in path]) == 2
    await release(host, SPEC)
    assert [path for path, text in contents(host).items() if "stagger" in path or "kubefort-agent" in text] == []


async def test_the_patch_has_only_what_is_special_to_the_host(host):
    await release(host, SPEC)
    assert kubelet_patch(host) == {"maxPods": 30, "resolvConf": "/etc/resolv.conf"}
    assert os.readlink(host.path("/etc/kubefort/resolv.conf")) == "/etc/resolv.conf"


async def test_pods_keep_the_filtered_name_servers_if_the_host_lists_one_on_loopback(host, place):
    place("/etc/resolv.conf", "nameserver 127.0.0.1\nnameserver 10.30.0.53\n")
    await release(host, SPEC)
    assert kubelet_patch(host)["resolvConf"] == "/etc/kubefort/resolv.conf"
    assert contents(host)["/etc/kubefort/resolv.conf"] == "nameserver 10.30.0.53\n"


async def test_a_missing_binary_stops_the_release_before_any_record_is_deleted(host):
    host.path("/opt/kubefort/bin/v1.36.2/kubelet").unlink()
    with pytest.raises(KubefortError):
        await release(host, SPEC)
    assert "/var/lib/kubefort/units/kubelet.service" in contents(host)


@pytest.mark.parametrize("syncs", range(14))
async def test_a_release_that_is_interrupted_at_any_write_ends_the_same(host, monkeypatch, syncs):
    class Killed(BaseException):
        pass

    remaining = iter(range(syncs))

    def sync_or_die(directory):
        if next(remaining, None) is None:
            raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(files, "sync_directory", sync_or_die)
        with pytest.raises(Killed):
            await release(host, SPEC)
    assert host.resolve(host.path("/usr/local/bin/kubelet").relative_to(host.root)).read_text() == "the kubelet"
    await release(host, SPEC)
    resumed = contents(host)
    await release(host, SPEC)
    assert contents(host) == resumed
    assert resumed["/usr/local/bin/kubelet"] == "the kubelet"
    assert resumed["/var/lib/kubefort/snapshots.handed-back/a.tar"] == "a snapshot"
    assert resumed["/var/lib/kubefort/secrets.handed-back/replaced/pki/ca.key.1"] == "an earlier key"
    assert kubelet_patch(host)["maxPods"] == 30


async def test_the_reconciler_undoes_nothing_and_repairs_nothing_once_the_host_is_released(host, monkeypatch):
    attempts = []

    async def fails_once(host, spec):
        attempts.append(spec)
        if len(attempts) == 1:
            raise KubefortError("the disk is full")

    monkeypatch.setattr(reconciler, "DESIRED", replace_field(reconciler.DESIRED, release=fails_once))
    life = reconciler.Life(host, reconciler.Wanted(reconciler.file("ours")))
    assert await life.cycle(reconciler.SPEC)
    assert not await life.cycle(reconciler.stage(generation=2, hand_back=RELEASED, paused_until=2e10))
    assert len(life.ledger) > 0

    life.start()
    assert await life.cycle()
    assert (len(life.ledger), host.path("/etc/ours").read_text()) == (0, "ours")
    assert not host.path(paths.DISK_RECORDS).exists()
    host.path("/etc/ours").write_text("the owner's")
    assert await life.cycle()
    assert await life.cycle(reconciler.stage(generation=3, stage="absent", hand_back=RELEASED))
    assert (host.path("/etc/ours").read_text(), len(attempts)) == ("the owner's", 2)
