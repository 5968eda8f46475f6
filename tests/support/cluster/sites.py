"""A local copy of the download sites, which a lab host reaches under their real names, over TLS.

The paths and the checksum files are those of the real sites. The content is the lab's: containerd, runc, the CNI
plugins and Helm are its packaged releases, whichever the path names. kubeadm only lists the lab's images, and crictl
is a placeholder.
"""

import http.client
import http.server
import json
import re
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from tests.lab import Host, archive, bundle, debian, machine, say
from tests.lab.shell import run
from tests.support.cluster.operator import package
from tests.support.servers import mirror
from tests.support.servers.images import push_enforcer
from tests.support.servers.registry import KeyPair, Reply, Request, docker_registry

DEBIAN = "deb.debian.org"
FILE_SITES = ("dl.k8s.io", "github.com", "get.helm.sh")
REGISTRIES = ("registry.k8s.io", "registry-1.docker.io")
NAMES = (DEBIAN, *FILE_SITES, *REGISTRIES)
PAGE = "Welcome to the lab's nginx"
"""What the image `nginx` serves. It is busybox's httpd."""


@dataclass
class Sites:
    """`files` holds the content of FILE_SITES by path, and `packages` that of the apt source by file name.

    `used` collects the names of the sites that have answered a request with success.
    """

    files: dict[str, bytes]
    packages: dict[str, bytes]
    registry_url: str
    used: set[str] = field(default_factory=set)

    def handle(self, request: Request) -> Reply:
        site = request.headers.get("Host", "").partition(":")[0]
        path = urlsplit(request.path).path
        if site in REGISTRIES:
            reply = self._ask_registry(request)
        elif site == DEBIAN:
            reply = _file_reply(self.packages.get(path.rpartition("/")[2]))
        else:
            reply = _file_reply(self.files.get(path))
        say(f"{reply.code} {request.method} https://{site}{path}")
        if reply.code == 200:
            self.used.add(site)
        return reply

    def _ask_registry(self, request: Request) -> Reply:
        """Get the whole manifest or blob, also for a HEAD request, whose reply must have its length."""
        accepted = ", ".join(request.headers.get_all("Accept", ["*/*"]))
        connection = http.client.HTTPConnection(urlsplit(self.registry_url).netloc, timeout=120)
        try:
            connection.request("GET", request.path, headers={"Accept": accepted})
            response = connection.getresponse()
            names = ("Content-Type", "Docker-Content-Digest")
            headers = {name: response.headers[name] for name in names if name in response.headers}
            return Reply(response.status, headers, response.read())
        finally:
            connection.close()


def _file_reply(content: bytes | None) -> Reply:
    return Reply(404) if content is None else Reply(body=content)


@contextmanager
def serving_sites(host: Host, version: str, directory: Path) -> Iterator[Sites]:
    """Serve a Kubernetes version to `host`, and make it trust the sites, resolve their names, and use them for apt."""
    machine.install({"docker-registry": "docker-registry", "openssl": "openssl"})
    address = f"{host.address.rpartition('.')[0]}.1"
    keys = _certificate(directory)
    built = bundle.ensure(version)
    with docker_registry(directory, directory / "storage") as registry_url:
        references = _push_images(registry_url, built, directory)
        sites = Sites(_releases(built, references), _apt_source(host), registry_url)
        host.put(keys.certificate, "/usr/local/share/ca-certificates/lab.crt", 0o644)
        host.run("update-ca-certificates", timeout=180)
        host.write("/etc/hosts", f"{host.read('/etc/hosts')}\n{address} {' '.join(NAMES)}\n")
        host.run("sh", "-ec", "rm -f /etc/apt/sources.list.d/*")
        host.write("/etc/apt/sources.list", f"deb [trusted=yes] https://{DEBIAN}/debian ./\n")
        with _listening(sites, address, keys):
            yield sites


def _certificate(directory: Path) -> KeyPair:
    """Create a certificate for all NAMES, which is its own CA. It is valid for two days."""
    keys = KeyPair(directory / "sites.crt", directory / "sites.key")
    names = ",".join(f"DNS:{name}" for name in NAMES)
    subject = ("-subj", "/CN=Kubefort lab", "-addext", f"subjectAltName={names}")
    files = ("-out", keys.certificate, "-keyout", keys.key)
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", *subject, *files)
    return keys


@contextmanager
def _listening(sites: Sites, address: str, keys: KeyPair) -> Iterator[None]:
    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"  # apt sends several requests on one connection

        def reply(self) -> None:
            reply = sites.handle(Request(self.command, self.path, self.headers))
            self.send_response(reply.code)
            for name, value in {"Content-Length": str(len(reply.body)), **reply.headers}.items():
                self.send_header(name, value)
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(reply.body)

        do_GET = do_HEAD = reply

        def log_message(self, *_: object) -> None:
            pass

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(keys.certificate, keys.key)
    with http.server.ThreadingHTTPServer((address, 443), Handler) as server:
        # Each connection shakes hands in its own thread, so that a slow client delays no other.
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


def _releases(built: Path, references: list[str]) -> dict[str, bytes]:
    """Return path → content for FILE_SITES, from the lab's bundle in `built`."""
    manifest = json.loads((built / "manifest.json").read_text())
    binaries = {}
    for artifact in manifest["artifacts"]:
        if artifact["kind"] != "image":
            binaries[artifact["name"]] = (built / artifact["file"]).read_bytes()
    # The real kubeadm would list a newer etcd and CoreDNS than the lab has.
    binaries["kubeadm"] = mirror.kubeadm(references)
    return mirror.releases(manifest["kubernetesVersion"], manifest["etcdVersion"], "amd64", binaries)


def _push_images(registry_url: str, built: Path, directory: Path) -> list[str]:
    """Push the images of the lab's bundle in `built`, and `nginx`. Return the references of Kubernetes' own."""
    push_enforcer(registry_url)  # an official bundle has the real one, which replaces it
    references = []
    for artifact in json.loads((built / "manifest.json").read_text())["artifacts"]:
        if artifact["kind"] != "image" or artifact["ref"] == bundle.TEST_IMAGE:
            continue
        path = built / artifact["file"]
        repository, _, tag = artifact["ref"].partition("/")[2].partition(":")
        mirror.push(registry_url, repository, mirror.bundled_tag(repository, tag), {"amd64": mirror.read_image(path)})
        references.append(artifact["ref"])

    nginx = _nginx(directory / "nginx", built / "images/busybox.tar")
    mirror.push(registry_url, "library/nginx", "latest", {"amd64": mirror.read_image(nginx)})
    return references


def _nginx(work: Path, busybox: Path) -> Path:
    """Return the archive of an image that serves PAGE, with the layers of the archive `busybox`."""
    work.mkdir()
    layers: list[Path] = []
    _, contents = mirror.read_image(busybox)
    for content in contents:
        layer = work / f"layer-{len(layers)}"
        layer.write_bytes(content)
        layers.append(layer)
    page = work / "index.html"
    page.write_text(PAGE)
    httpd = ["/bin/httpd", "-f", "-p", "80", "-h", "/www"]
    image = archive.Image("kubefort.lab/nginx:1", httpd, {"www/index.html": page}, links={}, base=layers)
    archive.write(image, work / "image.tar")
    return work / "image.tar"


def _apt_source(host: Host) -> dict[str, bytes]:
    """Return file name → content of a flat repository with what the package depends on or recommends."""
    names = []
    for relation in ("Depends", "Recommends"):
        names += re.findall(r"(?:^|,) *([a-z0-9][a-z0-9.+-]+)", run("dpkg-deb", "--field", package(), relation))
    missing = debian.with_dependencies("trixie", tuple(names), host.read("/var/lib/dpkg/status"))
    files = {}
    index = ""
    for number, path in enumerate(sorted(missing.glob("*.deb"))):
        name = f"{number}.deb"  # the real name can have an escaped colon
        content = path.read_bytes()
        files[name] = content
        index += run("dpkg-deb", "--field", path).rstrip("\n")
        index += f"\nFilename: {name}\nSize: {len(content)}\nSHA256: {mirror.sha256(content)}\n\n"
    files["Packages"] = index.encode()
    return files
