"""Put binaries and images on hosts before a measurement starts."""

import json
from pathlib import Path

from tests.lab import Host, bundle, each
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.cluster import KubeadmCluster

PIN_LABELS = ("io.cri-containerd.pinned=pinned", "kubefort.io/import=durable")


def preload(host: Host, binaries: str, version: str) -> None:
    """Copy the binaries to the directory `binaries`, and import the images, pinned as both tools leave them."""
    directory = bundle.ensure(version)
    for path in (directory / "bin").iterdir():
        host.put(path, f"{binaries}/{path.name}", 0o755)
    host.put(directory / "images", "/root/images")
    for line in json.loads((directory / "manifest.json").read_text())["artifacts"]:
        if line["kind"] == "image":
            file = f"/root/images/{Path(line['file']).name}"
            host.run("ctr", "-n=k8s.io", "images", "import", "--digests=false", file, timeout=300)
            name = line["ref"] if "." in line["ref"].partition("/")[0] else f"docker.io/library/{line['ref']}"
            host.run("ctr", "-n=k8s.io", "images", "label", name, *PIN_LABELS)
    host.run("rm", "-r", "/root/images")
    host.run("sync", timeout=120)


def for_kubeadm(operator: Operator) -> KubeadmCluster:
    """Prepare the operator's hosts for kubeadm. Call `build` on the result to create the cluster."""
    peer = KubeadmCluster(operator.control_planes, operator.workers, operator.version, operator.vip)
    with operator.steps.step("preload binaries and images, and prepare the hosts for kubeadm"):
        each(lambda host: preload(host, "/usr/local/bin", operator.version), operator.hosts)
        peer.prepare()
    return peer
