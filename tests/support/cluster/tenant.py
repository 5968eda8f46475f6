"""A user with the role `edit` in one namespace under Pod Security's `baseline`, and the images that the user brings."""

import contextlib
import hashlib
import io
import json
import platform
import tarfile
from collections.abc import Iterable
from typing import Any

from tests.lab import LabError, bundle
from tests.support.cluster.operator import Operator

NAMESPACE, NEIGHBOR = "tenant", "victim"
"""The API lists the tenant's objects first."""
CTR = ("ctr", "--namespace=k8s.io")
OCI = "application/vnd.oci.image"
PLATFORM = {"os": "linux", "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]}


def item(kind: str, name: str, metadata: Any = None, api: str = "v1", **fields: Any) -> dict[str, Any]:
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name, **(metadata or {})}, **fields}


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def tar(files: Iterable[tuple[str, bytes]]) -> bytes:
    """Return an archive of executable files, in this order."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files:
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), 0o755
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


class Image:
    """An OCI layout. Each method adds a blob, and returns its descriptor."""

    def __init__(self) -> None:
        self.files = {"oci-layout": b'{"imageLayoutVersion": "1.0.0"}'}

    def blob(self, kind: str, data: bytes) -> dict[str, Any]:
        self.files[f"blobs/{digest(data).replace(':', '/')}"] = data
        return {"mediaType": f"{OCI}.{kind}", "digest": digest(data), "size": len(data)}

    def document(self, kind: str, **fields: Any) -> dict[str, Any]:
        content = {"schemaVersion": 2, "mediaType": f"{OCI}.{kind}.v1+json", **fields}
        return self.blob(f"{kind}.v1+json", json.dumps(content).encode())

    def config(self, diff_id: str, more: str = "") -> dict[str, Any]:
        """`more` is the JSON text of further members, each with a comma after it."""
        text = json.dumps({**PLATFORM, "rootfs": {"type": "layers", "diff_ids": [diff_id]}})
        return self.blob("config.v1+json", f"{{{more}{text[1:]}".encode())

    def manifest(self, layer: bytes, diff_id: str = "", more: str = "", kind: str = "tar") -> dict[str, Any]:
        config = self.config(diff_id or digest(layer), more)
        return self.document("manifest", config=config, layers=[self.blob(f"layer.v1.{kind}", layer)])


class Tenant:
    """Acts on the first worker. `undo` removes everything again, the namespaces first."""

    def __init__(self, operator: Operator) -> None:
        self.operator, self.node, self.undo = operator, operator.workers[0], contextlib.ExitStack()

    def move_in(self) -> None:
        """Create the namespaces, and check that the tenant has no more rights than intended."""
        labels = {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}
        self.create_as_admin(item("Namespace", NAMESPACE, labels), item("Namespace", NEIGHBOR))
        self.operator.kubectl("create", "rolebinding", "edit", "--clusterrole=edit", "--user=tenant", f"-n={NAMESPACE}")
        self.operator.retry("the tenant has access", lambda: self.get("serviceaccount", "default"), 60)
        refusal = ""
        try:
            self.create(self.pod("too-much", spec={"hostPID": True}))
        except LabError as error:
            refusal = str(error)
        assert "PodSecurity" in refusal, refusal

    def move_out(self) -> None:
        with self.undo:
            self.operator.kubectl("delete", "namespace", NAMESPACE, NEIGHBOR, "--ignore-not-found", timeout=300)

    def kubectl(self, *arguments: str, stdin: bytes | None = None) -> str:
        return self.operator.kubectl("--as=tenant", f"--namespace={NAMESPACE}", *arguments, stdin=stdin, timeout=240)

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def create(self, *items: Any) -> None:
        """Raise LabError unless the API server has stored every item."""
        self.kubectl("create", "--validate=false", "-f", "-", stdin="\n".join(map(json.dumps, items)).encode())

    def create_as_admin(self, *items: Any) -> None:
        """Create objects of the cluster, or in the neighbor's namespace."""
        text = "\n".join(map(json.dumps, items))
        self.operator.kubectl("create", f"--namespace={NEIGHBOR}", "--validate=false", "-f", "-", stdin=text.encode())

    def plant(self, path: str, content: str) -> None:
        """Write a file on the node as its owner, for as long as the tenant stays."""
        self.undo.callback(self.node.run, "rm", "-f", path)
        self.node.write(path, content)

    def pod(self, called: str, script: str = ":", metadata: Any = None, spec: Any = None, **container: Any) -> Any:
        """Return a pod that runs a script, and ends after 15 minutes even without a cleanup."""
        command = ["sh", "-c", f"{script}\nsleep 900; exit"]
        container = {
            "name": "c",
            "image": bundle.TEST_IMAGE,
            "imagePullPolicy": "Never",
            "command": command,
        } | container
        return item("Pod", called, metadata, spec={**self.placement, "containers": [container], **(spec or {})})

    @property
    def placement(self) -> dict[str, Any]:
        return {"nodeName": self.node.name, "terminationGracePeriodSeconds": 1, "activeDeadlineSeconds": 900}

    def start(self, *pods: Any) -> None:
        """Create pods, and wait until they are ready."""
        self.create(*pods)
        self.kubectl("wait", "--for=condition=Ready", "--timeout=90s", *(f"pod/{p['metadata']['name']}" for p in pods))

    def expect(self, pod: str, test: str) -> None:
        """Wait until a shell command succeeds in a pod."""
        command = ("exec", pod, "--", "sh", "-c", f"{test} && echo yes")
        self.operator.retry(f"in pod {pod}: {test}", lambda: self.kubectl(*command), 60, 2)

    def crash(self, name: str, image: Image, top: dict[str, Any]) -> None:
        """Import an image in place of a pull, and wait until its container has failed. That makes it suspect."""
        reference = f"tenant.invalid/{name}:1"
        index = {"schemaVersion": 2, "manifests": [top | {"annotations": {"io.containerd.image.name": reference}}]}
        self.undo.callback(self._remove_image, top["digest"])
        archive = tar([*image.files.items(), ("index.json", json.dumps(index).encode())])
        self.node.run(*CTR, "images", "import", "-", stdin=archive)
        self.create(self.pod(name, image=reference, command=["/missing"]))
        self.operator.retry(f"{name} has failed", lambda: "StartError" in str(self.get("pod", name)["status"]), 90, 2)

    def _remove_image(self, target: str) -> None:
        if names := self.node.run(*CTR, "images", "list", "--quiet", f"target.digest=={target}").split():
            self.node.run(*CTR, "images", "remove", *names)
