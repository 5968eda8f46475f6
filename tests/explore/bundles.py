"""Bundles of tiny files, which only simulated hosts can run."""

import hashlib
import json
from pathlib import Path

from kubefort.system import files

ARTIFACTS = {
    "binary": ("kubelet", "kubectl", "kubeadm", "crictl", "etcd", "etcdutl", "kube-apiserver", "kube-scheduler"),
    "image": (
        "kube-apiserver",
        "kube-controller-manager",
        "kube-scheduler",
        "kube-proxy",
        "etcd",
        "coredns",
        "pause",
        "kube-network-policies",
    ),
}

ETCDUTL = b"""#!/bin/sh
for word; do case "$word" in --data-dir=*) snap="${word#*=}/member/snap" ;; esac; done
case "$2" in
restore) [ "$3" = --help ] || { grep -q etcd "$3" && mkdir -p "$snap" && cp "$3" "$snap/db"; } ;;
status) echo '{"hash": 1, "revision": 21, "totalKey": 20, "totalSize": 24576}' ;;
esac
"""
"""A fake etcdutl that restores any file containing the word "etcd"."""


def bundle(
    directory: Path, version: str = "v1.36.2", etcdutl: bytes = ETCDUTL, etcd: str = "3.6.13", containerd: str = ""
) -> Path:
    """Write a bundle of tiny files and return its directory. It has a runtime if `containerd` is a version."""
    lines = []
    runtime = ("containerd", "containerd-shim-runc-v2", "ctr", "runc") if containerd else ()
    for kind, names in {**ARTIFACTS, "runtime": runtime}.items():
        for name in names:
            content = etcdutl if name == "etcdutl" else f"{name} {version}".encode() * 50
            files.write(directory / kind / name, content)
            digest = hashlib.sha256(content).hexdigest()
            ref = f"registry.k8s.io/{name}:{version}" if kind == "image" else ""
            line = {"kind": kind, "name": name, "file": f"{kind}/{name}", "sha256": digest, "size": len(content)}
            line |= {"version": containerd} if kind == "runtime" else {}
            lines.append({**line, "ref": ref} if ref else line)
    manifest = {"kubernetesVersion": version, "etcdVersion": etcd, "artifacts": lines}
    files.write(directory / "manifest.json", json.dumps(manifest))
    return directory
