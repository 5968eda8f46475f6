"""Fill mirrors for `kfctl bundle create`: push images to a registry, and lay out releases like the official sites."""

import hashlib
import io
import json
import tarfile
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kubefort.model.versions import crictl_release, newest_etcd, parse, rules

_OCI, _DOCKER = "application/vnd.oci.image", "application/vnd.docker"
# format → media types of its index, manifests, configs and layers
FORMATS = {
    "oci": (
        f"{_OCI}.index.v1+json",
        f"{_OCI}.manifest.v1+json",
        f"{_OCI}.config.v1+json",
        f"{_OCI}.layer.v1.tar",
    ),
    "docker": (
        f"{_DOCKER}.distribution.manifest.list.v2+json",
        f"{_DOCKER}.distribution.manifest.v2+json",
        f"{_DOCKER}.container.image.v1+json",
        f"{_DOCKER}.image.rootfs.diff.tar",
    ),
}

Image = tuple[bytes, list[bytes]]
"""A config and its layers."""


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tarball(contents: Mapping[str, bytes]) -> bytes:
    """Return a .tar.gz in which every file is executable, except LICENSE."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=0) as tar:
        for name, content in contents.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o644 if name.endswith("LICENSE") else 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def read_image(path: Path) -> Image:
    """Return the image in an archive that has the format of `docker save`."""
    with tarfile.open(path) as tar:
        files = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
    (index,) = json.loads(files["manifest.json"])
    return files[index["Config"]], [files[layer] for layer in index["Layers"]]


def push(url: str, repository: str, tag: str, images: Mapping[str, Image], image_format: str = "oci") -> str:
    """Push an index with an image for each architecture, which is also tagged. Return the digest of the index."""
    index_type, manifest_type, config_type, layer_type = FORMATS[image_format]
    gzip_type = layer_type + ("+gzip" if image_format == "oci" else ".gzip")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def put(target: str, content_type: str, data: bytes) -> None:
        opener.open(urllib.request.Request(target, data, {"Content-Type": content_type}, method="PUT")).close()

    def descriptor(media_type: str, data: bytes) -> dict[str, Any]:
        return {"mediaType": media_type, "size": len(data), "digest": f"sha256:{sha256(data)}"}

    def blob(media_type: str, data: bytes) -> dict[str, Any]:
        with opener.open(f"{url}/v2/{repository}/blobs/uploads/", b"") as upload:
            put(f"{upload.headers['Location']}&digest=sha256:{sha256(data)}", "application/octet-stream", data)
        return descriptor(media_type, data)

    def manifest(media_type: str, name: str, **fields: Any) -> dict[str, Any]:
        data = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        put(f"{url}/v2/{repository}/manifests/{name}", media_type, data)
        return descriptor(media_type, data)

    entries = []
    for architecture, (config, layers) in images.items():
        blobs = [blob(gzip_type if layer.startswith(b"\x1f\x8b") else layer_type, layer) for layer in layers]
        entry = manifest(manifest_type, architecture, config=blob(config_type, config), layers=blobs)
        entries.append({**entry, "platform": {"os": "linux", "architecture": architecture}})
    return str(manifest(index_type, tag, manifests=entries)["digest"])


def bundled_tag(repository: str, tag: str) -> str:
    """Return the tag that a new bundle takes for an image that kubeadm names. Only etcd's differs."""
    return f"{newest_etcd(tag.partition('-')[0])}-0" if repository == "etcd" else tag


def kubeadm(references: list[str]) -> bytes:
    """Return a stand-in for kubeadm that lists these images."""
    return f"#!/bin/sh\necho {' '.join(references)}\n".encode()


def releases(version: str, etcd: str, architecture: str, binaries: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return path → content for dl.k8s.io, GitHub and get.helm.sh. A binary defaults to its name and architecture.

    `etcd` is the release that kubeadm names. The binaries are also published as the newest patch of its minor version.
    """
    table = rules(parse(version))
    found = {f"/release/stable-1.{table.minor}.txt": version.encode()}

    def content(name: str) -> bytes:
        return binaries.get(name, f"{name} {architecture}".encode())

    def archive(prefix: str, *names: str) -> bytes:
        return tarball({f"{prefix}{name}": content(name) for name in names})

    def publish(project: str, release: str, name: str, data: bytes, checksums: str) -> None:
        base = f"/{project}/releases/download/v{release}"
        found[f"{base}/{name}"] = data
        others = "" if name in checksums else f"{sha256(b'')}  {name}.asc\n"
        found[f"{base}/{checksums}"] = f"{others}{sha256(data)}  {name}\n".encode()

    servers = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
    for name in ("kubeadm", "kubelet", "kubectl", *servers):
        path = f"/release/{version}/bin/linux/{architecture}/{name}"
        found |= {path: content(name), f"{path}.sha256": sha256(content(name)).encode()}
    crictl = crictl_release(table.minor)
    name = f"crictl-v{crictl}-linux-{architecture}.tar.gz"
    publish("kubernetes-sigs/cri-tools", crictl, name, archive("", "crictl"), f"{name}.sha256")
    for release in {etcd, newest_etcd(etcd)}:
        name = f"etcd-v{release}-linux-{architecture}"
        data = archive(f"{name}/", "etcd", "etcdctl", "etcdutl")
        publish("etcd-io/etcd", release, f"{name}.tar.gz", data, "SHA256SUMS")
    name = f"containerd-static-{table.containerd}-linux-{architecture}.tar.gz"
    data = archive("bin/", "containerd", "containerd-shim-runc-v2", "containerd-stress", "ctr")
    publish("containerd/containerd", table.containerd, name, data, f"{name}.sha256sum")
    publish("opencontainers/runc", table.runc, f"runc.{architecture}", content("runc"), "runc.sha256sum")
    name = f"cni-plugins-linux-{architecture}-v{table.cni_plugins}.tgz"
    data = archive("./", "LICENSE", "bridge", "host-local", "loopback", "portmap")
    publish("containernetworking/plugins", table.cni_plugins, name, data, f"{name}.sha256")
    name, data = f"helm-v{table.helm}-linux-{architecture}.tar.gz", archive(f"linux-{architecture}/", "LICENSE", "helm")
    return found | {f"/{name}": data, f"/{name}.sha256sum": f"{sha256(data)}  {name}\n".encode()}
