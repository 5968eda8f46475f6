"""`kfctl init` without a bundle, from a mirror on the lab's machine, and what it leaves for kubectl. Run in order."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from urllib.parse import urlsplit

import pytest
from kubefort.model.versions import DEFAULT

from tests.lab import Lab, bundle, debian
from tests.lab.artifacts import CURRENT
from tests.support.cluster.operator import NO_ENFORCER, Operator
from tests.support.servers import mirror
from tests.support.servers.images import image, push_enforcer
from tests.support.servers.registry import Reply, Request, Server, docker_registry, serving

pytestmark = pytest.mark.timeout(900)

SUDO = {"SUDO_USER": "alice"}
INCOMING = "/var/lib/kubefort/incoming"


@dataclass
class Mirror:
    """A registry, and a proxy that serves the releases. While `is_broken`, kubelet's download ends early."""

    files: dict[str, bytes]
    registry: str
    pinned: str
    is_broken: bool = True
    proxy: Server = field(init=False)

    def handle(self, request: Request) -> Reply:
        path = urlsplit(request.path).path
        if path not in self.files:
            return Reply(404)
        start = int(request.headers.get("Range", "bytes=0-").removeprefix("bytes=").removesuffix("-"))
        if self.is_broken and path.endswith("/kubelet"):
            whole = {"Content-Length": str(len(self.files[path]))}
            return Reply(403) if start else Reply(200, whole, self.files[path][:1000])
        return Reply(206 if start else 200, body=self.files[path][start:])

    def kfctl(self, *arguments: str) -> tuple[str, ...]:
        proxy = (f"http_proxy={self.proxy.url}", f"no_proxy={urlsplit(self.registry).hostname}")
        sites = (f"--{name}-url=http://{name}.invalid" for name in ("binaries", "github", "helm"))
        return ("env", *proxy, "kfctl", *arguments, f"--registry={self.registry}", *sites)


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0)
    operator.install()
    operator.first.run("useradd", "--create-home", "alice")
    operator.first.run("chmod", "0750", "/home/alice")
    return operator


@pytest.fixture(scope="module")
def source(operator: Operator, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mirror]:
    address, directory = f"{operator.first.address.rpartition('.')[0]}.1", tmp_path_factory.mktemp("mirror")
    built = bundle.ensure(CURRENT)
    manifest = json.loads((built / "manifest.json").read_text())
    with docker_registry(directory, directory / "storage", http={"addr": f"{address}:0"}) as registry:
        references, pinned = [], ""
        push_enforcer(registry)
        for each in (each for each in manifest["artifacts"] if each["kind"] == "image"):
            repository, _, tag = each["ref"].partition("/")[2].partition(":")
            images = {"arm64": image("arm64"), "amd64": mirror.read_image(built / each["file"])}
            digest = mirror.push(registry, repository, mirror.bundled_tag(repository, tag), images)
            if each["ref"] == bundle.TEST_IMAGE:
                pinned = f"registry.k8s.io/{repository}:{tag}@{digest}"
            else:
                references.append(each["ref"])
        # The real kubeadm would list a newer etcd and CoreDNS than the lab has. Static pods need no server binaries.
        names = ("kubelet", "kubectl", "etcdctl", "etcdutl", "helm")
        binaries = {name: (built / "bin" / name).read_bytes() for name in names}
        binaries["kubeadm"] = mirror.kubeadm(references)
        found = Mirror(mirror.releases(CURRENT, manifest["etcdVersion"], "amd64", binaries), registry, pinned)
        with serving(found.handle, address=address) as found.proxy:
            yield found


def kubectl(operator: Operator, *arguments: str) -> str:
    return operator.first.run("runuser", "-u", "alice", "--", "env", "HOME=/home/alice", "kubectl", *arguments)


def test_nothing_is_downloaded_too_early(operator: Operator, source: Mirror) -> None:
    host = operator.first
    host.run(*source.kfctl("init", NO_ENFORCER, "--dry-run"))
    host.write("/etc/kubernetes/manifests/other.yaml", "")
    code, output = host.run_coded(*source.kfctl("init", NO_ENFORCER), check=False)
    host.run("rm", "-r", "/etc/kubernetes")
    assert (code, "[DirAvailable" in output) == (1, True), output
    assert {urlsplit(each.path).path for each in source.proxy.requests} == {f"/release/stable-{DEFAULT[1:]}.txt"}
    code, output = host.run_coded("kfctl", "init", NO_ENFORCER, "--binaries-url=http://127.0.0.1:9", check=False)
    assert (code, "--bundle" in output) == (1, True), output
    assert not host.exists(INCOMING)
    assert not host.exists("/etc/kubefort/kfctl.json")


def test_interrupted_download_continues_and_leaves_a_working_kubectl(operator: Operator, source: Mirror) -> None:
    host = operator.first
    init = source.kfctl(
        "init", NO_ENFORCER, f"--kubernetes-version={CURRENT.rpartition('.')[0]}", f"--vip={operator.vip}"
    )
    code, output = host.run_coded(*init, check=False)
    assert (code, "403" in output) == (1, True), output
    source.is_broken = False
    source.proxy.requests.clear()
    print(host.run(*init, env=SUDO, timeout=600))
    assert [each for each in source.proxy.received("Range") if each] == ["bytes=1000-"]
    assert not host.exists(INCOMING)
    assert kubectl(operator, "get", "nodes", "--output=name").split() == ["node/cp1"]
    assert host.run("kubectl", "get", "nodes", "--output=name", env={"HOME": "/root"}).split() == ["node/cp1"]
    assert operator.vip in kubectl(operator, "config", "view", "--output=jsonpath={.clusters[0].cluster.server}")
    assert host.run("stat", "--format=%U %a", "/home/alice/.kube/config").strip() == "alice 600"


def test_pod_starts_from_a_pinned_image_in_a_private_home_directory(operator: Operator, source: Mirror) -> None:
    directory = "/home/alice/bundle"
    create = source.kfctl("bundle", "create", CURRENT, f"--output-dir={directory}", f"--image={source.pinned}")
    operator.first.run(*create, timeout=300)
    operator.kfctl("bundle", "add", directory)
    assert not operator.first.exists(INCOMING)
    stored = source.pinned.replace(":1@", "@")
    operator.retry("the import", lambda: stored in operator.first.run("ctr", "-n", "k8s.io", "images", "ls", "-q"), 90)
    overrides = json.dumps({"spec": {"nodeName": "cp1"}})
    options = (f"--image={source.pinned}", "--image-pull-policy=Never", f"--overrides={overrides}")
    kubectl(operator, "run", "pinned", *options, "--command", "--", "sleep", "600")
    kubectl(operator, "wait", "--for=condition=Ready", "pod/pinned", "--timeout=55s")


def test_chart_and_its_image_reach_a_running_cluster_in_a_bundle(operator: Operator, source: Mirror) -> None:
    """Only `bundle create` gets the proxy and the mirror, so the coordinator and containerd can download nothing."""
    host, chart = operator.first, {"apiVersion": "v2", "name": "web", "version": "1.0.0"}
    container = {"name": "web", "image": "{{ .Values.image }}", "command": ["sleep", "600"]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}}
    template = json.dumps({**pod, "spec": {"nodeName": "cp1", "containers": [container]}}, indent=1)
    index = {"apiVersion": "v1", "entries": {"web": [{**chart, "urls": ["web-1.0.0.tgz"]}]}}
    contents = {"web/Chart.yaml": json.dumps(chart).encode(), "web/templates/pod.yaml": template.encode()}
    source.files |= {"/index.yaml": json.dumps(index).encode(), "/web-1.0.0.tgz": mirror.tarball(contents)}
    image = "registry.k8s.io/busybox:amd64"
    repository = {"repository": "http://charts.invalid", "name": "web", "version": "1.0.0"}
    operator.settings["addons"] = [{"name": "web", "chart": repository, "values": {"image": image}}]
    host.write("/root/addons.yaml", operator.cluster_file())
    kubelet = host.run("systemctl", "show", "--property=MainPID", "kubelet")
    flags = ("--config=/root/addons.yaml", f"--base=/var/lib/kubefort/coordinator/bundles/{CURRENT}")
    host.run(*source.kfctl("bundle", "create", *flags, "--output-dir=/root/extended"), timeout=300)
    operator.kfctl("bundle", "add", "/root/extended")
    operator.kfctl("apply", "-f", "/root/addons.yaml", "--yes", timeout=200)
    kubectl(operator, "wait", "--for=condition=Ready", "pod/web", "--timeout=55s")
    assert "io.cri-containerd.pinned=pinned" in host.run("ctr", "-n", "k8s.io", "images", "ls", f"name=={image}")
    assert host.run("systemctl", "show", "--property=MainPID", "kubelet") == kubelet
    assert not host.exists("/usr/local/bin/helm")


def test_kubectl_follows_a_new_certificate(operator: Operator) -> None:
    operator.first.put(debian.archive("trixie", "sudo"), "/root/sudo.deb")
    operator.first.run("sh", "-ec", "dpkg --install /root/sudo.deb; usermod --append --groups sudo alice")
    before = operator.first.read("/home/alice/.kube/config")
    operator.first.run("sh", "-c", "rm /etc/kubernetes/admin.conf; find /var/lib/kubefort -name 'admin.conf*' -delete")
    operator.retry("a new certificate", lambda: operator.first.read("/home/alice/.kube/config") != before, 90)
    kubectl(operator, "get", "nodes")


def test_reset_removes_the_entries(operator: Operator) -> None:
    operator.kfctl("reset", "--yes")
    assert not operator.first.exists("/home/alice/.kube/config")
    assert not operator.first.exists("/root/.kube/config")
