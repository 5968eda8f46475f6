"""Hosts that have everything on their disks before the clock starts."""

from __future__ import annotations

import json
from pathlib import Path

from tests.lab import Host, bundle, each
from tests.support.cluster.operator import Operator
from tests.support.kubeadm.cluster import Peer

KEPT = ("io.cri-containerd.pinned=pinned", "kubefort.io/import=durable")


def give(host: Host, binaries: str, version: str) -> None:
    """Binaries into that folder, images into containerd, pinned as both tools leave them."""
    place = bundle.ensure(version)
    for path in (place / "bin").iterdir():
        host.put(path, f"{binaries}/{path.name}", 0o755)
    host.put(place / "images", "/root/images")
    for line in json.loads((place / "manifest.json").read_text())["artifacts"]:
        if line["kind"] == "image":
            file = f"/root/images/{Path(line['file']).name}"
            host.run("ctr", "-n=k8s.io", "images", "import", "--digests=false", file, timeout=300)
            name = line["ref"] if "." in line["ref"].partition("/")[0] else f"docker.io/library/{line['ref']}"
            host.run("ctr", "-n=k8s.io", "images", "label", name, *KEPT)
    host.run("rm", "-r", "/root/images")
    host.run("sync", timeout=120)


def for_kubeadm(operator: Operator) -> Peer:
    """The operator's hosts, with all that kubeadm wants to find; `build` makes them a cluster."""
    peer = Peer(operator.control_planes, operator.workers, operator.version, operator.vip)
    with operator.steps.step("binaries and images to every host, which is prepared for kubeadm"):
        each(lambda host: give(host, "/usr/local/bin", operator.version), operator.hosts)
        peer.prepare()
    return peer
