"""Inputs for the agent's parsers of what a pod or the host's owner can shape."""

import functools
import gzip
import io
import json
import lzma
from collections.abc import Callable, Iterator
from compression import zstd
from pathlib import Path

from kubefort.cri import api_pb2
from kubefort.model.reports import crash_signatures
from kubefort.system.mounts import Mounts
from kubefort_agent.core.resources import resolv_conf
from kubefort_agent.features.healing import image_repair, layers
from kubefort_agent.features.health import packet_loss
from kubefort_agent.features.service_addresses import forwarding
from kubefort_agent.features.shutdown import pod_stop
from kubefort_agent.system import Host, etcd_wal, facts, journal, logind, mounts, overrides, processes, swap, unit_files
from kubefort_agent.system.kubelet import manifests, pod_logs
from kubefort_agent.system.network import dns
from kubefort_agent.system.pods import attachments, pod_networks
from kubefort_agent.system.runtimes import bolt, containerd_config, docker
from kubefort_agent.system.runtimes.containerd_store import TASKS, ContainerdStore

from tests.fuzz.inputs import Inputs
from tests.support.agent.processes import process
from tests.support.paths import REPOSITORY
from tests.support.servers.mirror import sha256, tarball

Parse = Callable[[bytes], object]

CNI_RESULT = {
    "networkName": "kubefort",
    "containerId": "a",
    "cniArgs": [["K8S_POD_NAMESPACE", "shop"], ["K8S_POD_NAME", "web"]],
    "capabilityArgs": {"dns": {"Servers": ["10.96.0.10"]}, "portMappings": [{"HostPort": 80}]},
    "result": {"ips": [{"address": "10.244.0.2/24"}]},
}
POD = b"kind: Pod\nmetadata: {name: etcd, namespace: kube-system}\nspec: {containers: [{name: etcd, args: [-v]}]}\n"
UNIT = b'[Service]\nEnvironment="A=b c"\nEnvironmentFile=-/etc/default/a\nExecStart=/bin/a $A \\\n  ${A}\n'
DNS_ANSWER = bytes.fromhex("000181800001000100000000 016100 00010001 c00c 00010001 00000005 0004 0a600001")


def _files(host: Host) -> dict[str, tuple[bytes, Callable[[Path], object]]]:
    """Return the path of each file → an example of its content, and what reads it."""
    root = host.root

    def unit(_: Path) -> object:
        lines = [*unit_files.lines(unit_files.texts("a.service", root))]
        return unit_files.command(lines, unit_files.environment(lines, root))

    def cni_result(path: Path) -> object:
        attachments._read.cache_clear()
        return attachments.running(host), pod_networks.cached_addresses(path)

    def layer(path: Path) -> object:
        return layers._compare(str(root / "etc"), str(path), "", "")

    archive = tarball({"fstab": b"data", f"{'long/' * 30}name": b"", ".wh.a": b""})
    database = lzma.decompress((REPOSITORY / "tests/data/bolt.db.xz").read_bytes())
    return {
        "proc/self/mountinfo": (b"1 1 8:1 /a\\040b /var rw\n2 1 8:1 / / rw\n", lambda _: Mounts(root).holding("/var")),
        "proc/self/mounts": (b"/dev/sda /run/netns/cni-1 nsfs rw 0 0\n", lambda _: mounts.network_namespaces(root)),
        "proc/7/cmdline": (b"/bin/etcd\0--data-dir=/a\0", lambda _: processes.masters("etcd", "", root)),
        "proc/7/cgroup": (
            b"0::/kubepods/pod1/" + b"a" * 64,
            lambda _: (ContainerdStore(host, "").in_pods(), processes.named("a", root)),
        ),
        "var/lib/cni/results/kubefort-a-eth0": (json.dumps(CNI_RESULT).encode(), cni_result),
        "layer.tar": (gzip.decompress(archive).rstrip(b"\0") + bytes(1024), layer),
        "layer.tar.gz": (gzip.compress(gzip.decompress(archive), mtime=0), layer),
        "layer.tar.zst": (zstd.compress(gzip.decompress(archive)), layer),
        "meta.db": (database, bolt.read),
        "etc/cni/net.d/a.conf": (b'{"name": "pods"}', lambda _: pod_networks.network(host)),
        "etc/fstab": (
            b"UUID=1 /var ext4 nofail 0 2\n/s none swap\n",
            lambda path: (Mounts(root).expected("/var"), swap.fstab_lines(path)),
        ),
        "etc/resolv.conf": (b"nameserver 192.0.2.1\nsearch a b\n", resolv_conf.parse),
        "etc/os-release": (b'ID=debian\nID_LIKE="a b"\n', lambda _: facts.os_family(facts.os_release(root))),
        "etc/sysctl.d/z.conf": (
            b"-net.ipv4.* = 0\n",
            lambda _: [*overrides.sysctls(root, Path("/a"), {"net.ipv4.a": "1"})],
        ),
        "etc/systemd/logind.conf": (b"[Login]\nInhibitDelayMaxSec=1min 5s\n", lambda _: logind.inhibit_delay(root)),
        "etc/systemd/system/a.service": (UNIT, unit),
        "etc/kubernetes/manifests/etcd.yaml": (POD, lambda _: manifests.arguments(root, "etcd")),
        "etc/docker/daemon.json": (b'{"data-root": "/srv/docker"}', lambda _: docker.home(host)),
        "etc/containerd/config.toml": (
            b'version = 2\nroot = "/a"\nimports = ["b/*.toml"]\n',
            lambda _: containerd_config.current(root, "2.1.4").snapshotter,
        ),
        f"member/wal/{etcd_wal.FIRST}": (
            bytes.fromhex("0800000000000000 080110001a020801"),
            lambda _: (etcd_wal.member_id(root / "member"), etcd_wal.is_uncommitted(root / "member")),
        ),
    }


def _container(data: bytes) -> object:
    names = ("container.ports", "container.preStopHandler", "pod.terminationGracePeriod")
    annotations = {f"io.kubernetes.{name}": data.decode(errors="replace") for name in names}
    return pod_stop.pods_of([api_pb2.Container(labels={"io.kubernetes.pod.uid": "a"}, annotations=annotations)], {})


def _journal(data: bytes) -> object:
    entry = journal._decoded(json.dumps({"__CURSOR": "", "__REALTIME_TIMESTAMP": "1", "MESSAGE": [*data]}).encode())
    lines = [each.text for each in entry.lines] if entry else []
    return crash_signatures.termination_log("kubelet", lines), crash_signatures.rejects_checkpoint(lines, "/a/b_state")


def cases(inputs: Inputs, directory: Path) -> Iterator[tuple[bytes, Parse]]:
    host = Host(directory)
    process(directory, 7)
    host.path(f"/run/containerd/{TASKS}/k8s.io/a").mkdir(parents=True)
    store = ContainerdStore(host, "")

    def from_file(path: Path, read: Callable[[Path], object], data: bytes) -> object:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        try:
            return read(path)
        finally:
            path.write_bytes(b"")

    def blob(data: bytes) -> dict[str, str]:
        (path := host.path(store.blob(digest := f"sha256:{sha256(data)}"))).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return {"digest": digest}

    def manifest(config: bytes) -> bytes:
        return json.dumps({"config": blob(config), "layers": [blob(b"")]}).encode()

    def image(data: bytes) -> object:
        return image_repair.content_of(host, store, blob(data)["digest"])

    config = json.dumps({"rootfs": {"diff_ids": [blob(b"")["digest"]]}}).encode()
    store.records = {"k8s.io": {"content": {"blob": {blob(manifest(config))["digest"]: {}}}}}
    examples: list[tuple[bytes, Parse]] = [
        *(
            (valid, functools.partial(from_file, directory / name, read))
            for name, (valid, read) in _files(host).items()
        ),
        (config, lambda data: image(manifest(data))),
        (manifest(config), image),
        (json.dumps({"manifests": [blob(manifest(config))]}).encode(), image),
        (b'[{"name": "http", "containerPort": 80}]', _container),
        (b'E0103 1 a.go:1] "command failed" err="checkpoint /a/b_state"\n', _journal),
        (
            b"2027-01-03T10:00:00.1Z stdout P a\n2027-01-03T10:00:00+01:00 stdout F b\n",
            lambda data: [*pod_logs.whole_lines(io.BytesIO(data))],
        ),
        (
            b'-A KUBE-SERVICES -d 10.0.0.1/32 -m comment --comment "a/b"',
            lambda data: forwarding.destinations(data.decode(errors="replace")),
        ),
        (
            b"trace id 1 ip filter FORWARD rule counter packets 1 bytes 60 drop # handle 2 (verdict drop)",
            lambda data: packet_loss.dropping_rule(data, (), {"1"}),
        ),
        (DNS_ANSWER, lambda data: dns.addresses(1, data)),
    ]
    while True:
        for valid, parse in examples:
            is_json = valid.startswith((b'{"', b"[{")) and inputs.chance(0.7)
            yield inputs.encode(inputs.mutate_tree(json.loads(valid))) if is_json else inputs.mutate_bytes(valid), parse
