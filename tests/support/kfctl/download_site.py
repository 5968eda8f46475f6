"""A download site and registry on loopback, with a minimal release of Kubernetes."""

import contextlib
import gzip
import hashlib
import http.server
import io
import json
import tarfile
import threading
from collections.abc import Iterator
from typing import Any

from kubefort.model.network import policies
from kubefort.model.versions import parse, rules

TOKEN = "let-me-read"


def sha(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tarball(*names_and_contents: Any) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in zip(names_and_contents[::2], names_and_contents[1::2], strict=True):
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            entry.mode = 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


class Site:
    """A file server and a registry that requires a token. `seen` lists the requested paths."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.seen: list[str] = []
        self.broken: list[str] = []  # paths whose next response is truncated
        self.base = ""

    def publish(self, path: str, content: bytes) -> None:
        self.files[path] = content
        self.files[f"{path}.sha256"] = f"{sha(content)}  {path.rpartition('/')[2]}\n".encode()

    def image(self, repository: str, tag: str, layer: bytes) -> dict[str, Any]:
        """Publish an image for two architectures and return the amd64 manifest."""
        entries, manifests = [], {}
        for architecture in ("arm64", "amd64"):
            config = json.dumps({"architecture": architecture}).encode()
            packed = gzip.compress(layer + architecture.encode(), mtime=0)
            for blob in (config, packed):
                self.files[f"/v2/{repository}/blobs/sha256:{sha(blob)}"] = blob
            manifest = {
                "config": {"digest": f"sha256:{sha(config)}"},
                "layers": [{"digest": f"sha256:{sha(packed)}"}],
            }
            body = json.dumps(manifest).encode()
            self.files[f"/v2/{repository}/manifests/sha256:{sha(body)}"] = body
            platform = {"os": "linux", "architecture": architecture}
            entries.append({"digest": f"sha256:{sha(body)}", "platform": platform})
            manifests[architecture] = manifest
        self.files[f"/v2/{repository}/manifests/{tag}"] = json.dumps({"manifests": entries}).encode()
        return manifests["amd64"]


@contextlib.contextmanager
def serving_site(address: str = "127.0.0.1") -> Iterator[Site]:
    here = Site()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path, _, query = self.path.partition("?")
            here.seen.append(path)
            body = here.files.get(path)
            if path == "/token":
                body = json.dumps({"token": TOKEN if "scope=pull" in query else ""}).encode()
            elif path.startswith("/v2/") and self.headers.get("Authorization") != f"Bearer {TOKEN}":
                self.send_response(401)
                challenge = f'Bearer realm="{here.base}/token",service="test",scope="pull"'
                self.send_header("WWW-Authenticate", challenge)
                self.end_headers()
                return
            self.send_response(200 if body is not None else 404)
            self.send_header("Content-Length", str(len(body or b"")))
            self.end_headers()
            if path in here.broken:
                here.broken.remove(path)
                body = (body or b"")[:1]
            self.wfile.write(body or b"")

        def log_message(self, *_: object) -> None:
            pass

    server = http.server.ThreadingHTTPServer((address, 0), Handler)
    here.base = f"http://{address}:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield here
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


HELM = "/helm-v4.3.3-linux-amd64.tar.gz"
KUBEADM = b"""#!/bin/sh
echo registry.k8s.io/etcd:3.6.13-0
echo registry.k8s.io/coredns/coredns:v1.13.1
"""


def publish_release(site: Site) -> Site:
    """Publish a minimal v1.36.2 release."""
    plain = ("kubelet", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy")
    for name, content in (("kubeadm", KUBEADM), *((name, f"a {name}".encode()) for name in plain)):
        site.publish(f"/release/v1.36.2/bin/linux/amd64/{name}", content)
    tools = "/kubernetes-sigs/cri-tools/releases/download/v1.36.0/crictl-v1.36.0-linux-amd64.tar.gz"
    site.publish(tools, tarball("crictl", b"a crictl"))
    etcd, name = "/etcd-io/etcd/releases/download/v3.6.18", "etcd-v3.6.18-linux-amd64.tar.gz"
    directory = "etcd-v3.6.18-linux-amd64"
    archive = tarball(
        f"{directory}/etcd", b"an etcd", f"{directory}/etcdctl", b"an etcdctl", f"{directory}/etcdutl", b"x"
    )
    site.files[f"{etcd}/{name}"] = archive
    site.files[f"{etcd}/SHA256SUMS"] = f"{sha(b'')}  other.zip\n{sha(archive)}  {name}\n".encode()
    helm = tarball("linux-amd64/LICENSE", b"", "linux-amd64/helm", b"a helm")
    site.files |= {HELM: helm, f"{HELM}.sha256sum": f"{sha(helm)}  {HELM[1:]}\n".encode()}
    site.image("etcd", "3.6.18-0", b"etcd")
    site.image("coredns/coredns", "v1.13.1", b"coredns")
    repository, _, tag = policies.IMAGE.removeprefix("registry.k8s.io/").partition(":")
    site.image(repository, tag, b"enforcer")
    return site


def publish_runtime(site: Site) -> None:
    """Publish the releases of containerd, runc and the CNI plugins that a bundle for v1.36.2 gets by default."""
    defaults = rules(parse("v1.36.2"))
    containerd = f"/containerd/containerd/releases/download/v{defaults.containerd}"
    path = f"{containerd}/containerd-static-{defaults.containerd}-linux-amd64.tar.gz"
    site.files[path] = tarball("containerd", b"a", "containerd-shim-runc-v2", b"b", "ctr", b"c")
    site.files[f"{path}.sha256sum"] = sha(site.files[path]).encode()
    runc = f"/opencontainers/runc/releases/download/v{defaults.runc}"
    site.files[f"{runc}/runc.amd64"] = b"a runc"
    site.files[f"{runc}/runc.sha256sum"] = sha(b"a runc").encode()
    plugins = f"/containernetworking/plugins/releases/download/v{defaults.cni_plugins}"
    site.publish(f"{plugins}/cni-plugins-linux-amd64-v{defaults.cni_plugins}.tgz", tarball("bridge", b"a plugin"))
