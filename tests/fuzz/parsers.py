"""Fuzz the parsers of files and packets. Each may raise only the errors that it documents."""

import contextlib
import gzip
import io
import json
import shutil
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

from kubefort.config import loader, manifests
from kubefort.errors import KubefortError
from kubefort.model.releases.bundle import MANIFEST, read_manifest
from kubefort_agent.vip import auth, codec
from kubefort_coordinator.core.util import encryption
from kubefort_coordinator.lifecycle.backups import backup, backup_file
from msgspec import inspect

from tests.explore.bundles import bundle
from tests.fuzz import api_objects, host_files
from tests.fuzz.inputs import TEXTS, VALID, Inputs
from tests.fuzz.result import Result
from tests.support.coordinator.loopback import Loopback
from tests.support.paths import REPOSITORY

Case = tuple[bytes, Callable[[bytes], object]]
"""An input, and the function that parses it."""

HEADER = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster"}
CLUSTER = b"""\
apiVersion: kubefort.dev/v1
kind: Cluster
vip: {address: 192.0.2.100, vrid: 7}
components:
  kube-apiserver:
    extraArgs: {v: 2, service-account-issuer: [a, b]}
hosts:
- {name: cp-1, role: control-plane, address: 192.0.2.1, labels: {a: b}}
"""
_CLUSTER_FILE = inspect.type_info(loader.ClusterFile)


class Forged(Exception):
    """A parser accepted an input that it must reject."""


def cluster_file(inputs: Inputs) -> bytes:
    if inputs.chance(0.3):
        return inputs.mutate_bytes(CLUSTER)
    return inputs.encode(inputs.shaped(_CLUSTER_FILE) | HEADER)


def _cluster_files(inputs: Inputs, directory: Path) -> Iterator[Case]:
    running = loader.parse(CLUSTER, "cluster.yaml")[0].cluster("v1.36.2")
    while True:
        yield cluster_file(inputs), lambda data: loader.parse(data, "cluster.yaml")
        yield cluster_file(inputs), lambda data: loader.parse(data, "cluster.yaml", running)


def _manifests(inputs: Inputs, directory: Path) -> Iterator[Case]:
    examples = [each.read_bytes()[:800] for each in sorted((REPOSITORY / "tests/data/manifests").iterdir())]
    item = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"a": "b"}}

    def parse(data: bytes) -> object:
        return manifests.objects(data.decode(errors="replace"), "manifest.yaml")

    while True:
        yield inputs.mutate_bytes(inputs.random.choice(examples)), parse
        yield inputs.encode(inputs.mutate_tree({"apiVersion": "v1", "kind": "List", "items": [item]})), parse


def _bundle_manifests(inputs: Inputs, directory: Path) -> Iterator[Case]:
    valid = json.loads((bundle(directory, containerd="2.1.4") / MANIFEST).read_bytes())
    valid["artifacts"] = valid["artifacts"][::4]

    def parse(data: bytes) -> None:
        (directory / MANIFEST).write_bytes(data)
        for each in read_manifest(directory).artifacts:
            if "/" in each.name or each.name in ("", ".", "..") or ".." in each.file.split("/"):
                raise Forged("an artifact can leave its directory")

    while True:
        yield inputs.encode(inputs.mutate_tree(valid)), parse


def _backups(inputs: Inputs, directory: Path) -> Iterator[Case]:
    Loopback(directory).release_ports()
    packed = backup_file.archive(backup_file.contents(directory / "state"))
    key, target = encryption.new_key(), directory / "restored"
    encrypted = encryption.encrypt(packed, encryption.public_key(key))
    with tarfile.open(fileobj=io.BytesIO(packed)) as tar:
        members = {each.name: stream.read() for each in tar if (stream := tar.extractfile(each))}

    def restore(data: bytes) -> None:
        try:
            backup.restore(backup_file.members(data), target, "192.0.2.2")
        finally:
            shutil.rmtree(target, ignore_errors=True)

    file = directory / "backup.tar"
    backup_file.write(file, None, encrypted)
    whole = file.read_bytes()

    def read(data: bytes) -> None:
        file.write_bytes(data)
        backup_file.read_state(file, key)

    def repacked() -> bytes:
        name, archive = inputs.random.choice(sorted(members)), io.BytesIO()
        changed = {name: inputs.mutate_bytes(members[name])}
        if inputs.chance(0.5):
            changed = {inputs.random.choice(("", f"{name}/")) + inputs.random.choice(TEXTS): b"x"}
        with tarfile.open(fileobj=archive, mode="w") as tar:
            for name, content in (members | changed).items():
                info = tarfile.TarInfo(name)
                info.size = len(content)
                tar.addfile(info, io.BytesIO(content))
        return gzip.compress(archive.getvalue(), 1, mtime=0)

    while True:
        yield repacked(), restore
        yield inputs.mutate_bytes(packed), restore
        yield gzip.compress(inputs.mutate_bytes(gzip.decompress(packed)[:2048]), 1, mtime=0), restore
        yield inputs.mutate_bytes(encrypted), lambda data: encryption.decrypt(data, key)
        yield inputs.mutate_bytes(whole[:512]) + whole[512:], read


def _vrrp(inputs: Inputs, directory: Path) -> Iterator[Case]:
    key = inputs.random.randbytes(32)
    while True:
        size = inputs.random.choice((4, 16))
        source, destination, address = (inputs.random.randbytes(size) for _ in range(3))
        sent = codec.Advertisement(inputs.random.choice((2, 3)), 51, 100, 1000, (address,))
        packet = codec.encode(sent, source, destination, auth.trailer(1, key, 1, sent, source))

        def receive(data: bytes, ends: tuple[bytes, bytes] = (source, destination), sent: object = sent) -> None:
            decoded = codec.decode(data, *ends, verify=len(ends[0]) == 4)
            auth.Verifier("enforce", {1: key}).check(decoded, ends[0], 0.0)
            if decoded.advertisement != sent:
                raise Forged("a changed advertisement passed authentication")

        for _ in range(100):
            yield inputs.mutate_bytes(packet), receive


PARSERS = {
    "cluster.yaml": _cluster_files,
    "API objects": api_objects.cases,
    "manifests": _manifests,
    "bundle manifest": _bundle_manifests,
    "host files": host_files.cases,
    "backup": _backups,
    "VRRP": _vrrp,
}


def run(name: str, seed: str, count: int, directory: Path) -> Result:
    """Give `count` inputs to a parser. `directory` is an empty directory for its files."""
    result, cases = Result(), PARSERS[name](Inputs(seed, VALID), directory)
    documented = (codec.CodecError, auth.AuthError) if name == "VRRP" else (KubefortError,)
    for _, (data, parse) in zip(range(count), cases, strict=False):
        result.inputs[name] += 1
        try:
            with contextlib.suppress(*documented):
                parse(data)
                result.accepted[name] += 1
        except Forged as error:
            result.unauthorised.setdefault(f"{name}: {error}", f"{data!r:.600}")
        except Exception as error:  # noqa: BLE001 - any other exception is a finding
            result.crash(name, error, data)
    return result
