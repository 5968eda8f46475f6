"""Run the real kubeadm to get its files in a separate root directory, and its objects from a dry run."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from kubefort.model.versions import parse, rules

from tests.lab import notes
from tests.lab.artifacts import every_minor, fetch_binaries
from tests.lab.shell import run

VERSIONS = every_minor()
NODE, ADDRESS, ENDPOINT = "cp1", "10.30.0.11", "10.30.0.100:6443"

_PHASES = ("certs all", "kubeconfig all", "control-plane all", "etcd local", "kubelet-start")
_DEBIANS_CAS = (
    "etc/ssl/certs",
    "etc/ca-certificates",
    "usr/share/ca-certificates",
    "usr/local/share/ca-certificates",
)
_ATTACHED = re.compile(
    r'^\[dryrun\] Would perform action (?P<action>\w+) on resource "(?P<resource>\w+)".*\n'
    r"(?:\[dryrun\] Resource name .*\n)?\[dryrun\] Attached object:\n(?P<object>(?:(?!\[)\t?.*\n)*)",
    re.MULTILINE,
)


@dataclass(frozen=True)
class Stock:
    """The output of kubeadm. `objects` are the objects that its dry run creates, and `log` is that run's output."""

    version: str
    root: Path
    objects: tuple[dict[str, Any], ...]
    log: str

    def file(self, path: str | Path) -> Path:
        return self.root / str(path).lstrip("/")

    def document(self, path: str | Path) -> dict[str, Any]:
        content = yaml.safe_load(self.file(path).read_text())
        assert isinstance(content, dict)
        return content


def configuration(version: str, changes: dict[str, Any] | None = None) -> str:
    """Return the kubeadm configuration of the sample cluster, with `changes` to its ClusterConfiguration."""
    api = rules(parse(version)).config_api
    documents: list[dict[str, Any]] = [
        {
            "apiVersion": api,
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": ADDRESS, "bindPort": 6443},
            "nodeRegistration": {"name": NODE, "criSocket": "unix:///run/containerd/containerd.sock"},
        },
        {
            "apiVersion": api,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version,
            "clusterName": "kubernetes",
            "controlPlaneEndpoint": ENDPOINT,
            "networking": {
                "podSubnet": "10.244.0.0/16",
                "serviceSubnet": "10.96.0.0/12",
                "dnsDomain": "cluster.local",
            },
            **(changes or {}),
        },
    ]
    return yaml.safe_dump_all(documents)


def stock(version: str, directory: Path) -> Stock:
    """Run kubeadm of this version. Requires root, because kubeadm calls chroot."""
    binary = fetch_binaries(version) / "kubeadm"
    notes.note_probe(f"kubeadm {run(binary, 'version', '--output=short')}")
    root = _root(directory / "files", version)
    for phase in _PHASES:
        run(binary, "init", "phase", *phase.split(), "--config", "/config.yaml", "--rootfs", root, timeout=120)
    dry = _root(directory / "dry", version)
    arguments = ("--dry-run", "--ignore-preflight-errors=all", "--config", "/config.yaml", "--rootfs", dry)
    log = run(binary, "init", *arguments, timeout=120)
    objects = tuple(
        yaml.safe_load(textwrap.dedent(found["object"]))
        for found in _ATTACHED.finditer(log)
        if found["action"] == "CREATE"
    )
    return Stock(version, root, objects, log)


def control_plane(version: str, directory: Path, changes: dict[str, Any], *more_phases: str) -> Stock:
    """Let kubeadm write only the static pod manifests, with `changes` to its ClusterConfiguration."""
    binary, root = fetch_binaries(version) / "kubeadm", _root(directory / "files", version)
    (root / "config.yaml").write_text(configuration(version, changes))
    for phase in (*more_phases, "control-plane all", "etcd local"):
        run(binary, "init", "phase", *phase.split(), "--config", "/config.yaml", "--rootfs", root, timeout=300)
    return Stock(version, root, (), "")


def _root(root: Path, version: str) -> Path:
    for name in (*_DEBIANS_CAS, "tmp", "proc"):
        (root / name).mkdir(parents=True)
    (root / "config.yaml").write_text(configuration(version))
    return root
