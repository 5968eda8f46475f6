"""The host converges to the same state if the agent is killed repeatedly, before and after it renames files."""

import hashlib
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.model.hosts.spec import Artifact
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.link import Symlink
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host

from tests.support.agent.certificates import ADMIN, CA, CLIENT, KUBELET, Signer
from tests.support.agent.reconciler import SPEC, Life, Wanted, stage

BODY = b"#!/bin/sh\n"
PAUSE = Artifact("image", "pause", "d" * 64, 1, "registry.k8s.io/pause:3.10")


class Killed(BaseException):
    """Simulates SIGKILL: the agent does not catch it."""


class Coordinator(Signer):
    directory = Path()

    async def secret(self, name: str) -> bytes:
        return b"secret"

    async def artifact(self, artifact: Artifact) -> Path:
        file = self.directory / artifact.name
        file.write_bytes(BODY if artifact.kind == "binary" else artifact.ref.encode())
        return file

    def forget(self, artifact: Artifact) -> None:
        pass


def wanted() -> tuple[Resource, ...]:
    crictl = Binary(Artifact("binary", "crictl", hashlib.sha256(BODY).hexdigest(), len(BODY)), "v1.36.2")
    config = Path("/var/lib/kubelet/config.yaml")
    return (
        Directory(Path("/etc/kubernetes/manifests"), 0o755),
        Sysctl("net.ipv4.ip_forward", "1"),
        Image(PAUSE),
        crictl,
        crictl.link,
        Symlink(Path("/etc/cni/link"), "/etc/cni/net.d"),
        Secret(Path("/etc/kubernetes/pki/sa.key"), "pki/sa.key"),
        CertificateFiles(CLIENT, "ECDSA-P256"),
        CertificateFiles(KUBELET, "ECDSA-P256"),
        Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA),
        File(config, b"ours\n", unit="kubelet.service"),
        Unit("kubelet.service", "[Service]\n", read_at_start=(config,)),
        StaticPod("kube-scheduler", b"- --leader-elect=true\n"),
    )


@pytest.fixture
def ready(host: Host, tmp_path: Path) -> Host:
    coordinator = Coordinator(CLIENT, ADMIN, KUBELET)
    coordinator.directory = tmp_path
    host.source = coordinator
    host.path(CA).parent.mkdir(parents=True)
    host.path(CA).write_bytes(coordinator.certificate)
    host.path("/proc/sys/net/ipv4/ip_forward").write_text("0\n")
    return host


def files_of(host: Host) -> set[str]:
    found = {str(path.relative_to(host.root)) for path in host.root.rglob("*") if path.is_file() or path.is_symlink()}
    return {name for name in found if "kubelet-client-2" not in name}


async def restart_until_in_sync(host: Host, life: Life, monkeypatch: pytest.MonkeyPatch) -> int:
    """Kill the agent before or after its first to third rename until the host is in sync; return the run count."""
    real: Callable[..., None] = os.replace
    for number in range(400):
        left = 1 + number // 2 % 3

        def replace(source: object, target: object, *, late: bool = bool(number % 2)) -> None:
            nonlocal left
            left -= 1
            if left:
                real(source, target)
                return
            if late:
                real(source, target)
            raise Killed

        monkeypatch.setattr(os, "replace", replace)
        life.start()
        host.check_cache.clear()
        try:
            if await life.cycle() and left > 0:
                return number
        except Killed:
            continue
        finally:
            monkeypatch.setattr(os, "replace", real)
    raise AssertionError("the host never converged")


async def test_host_converges_despite_kills_and_can_be_reset(ready: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kubefort_agent.core.resources.cleanup.stop", _nothing)
    before = files_of(ready)
    life = Life(ready, Wanted(*wanted()))
    life.reconciler.accept(SPEC, "n1")
    runs = await restart_until_in_sync(ready, life, monkeypatch)
    assert runs >= 10
    for resource in wanted():
        assert await resource.diff(ready) == ()
    assert not [name for name in files_of(ready) if name.endswith(".tmp")]
    life.reconciler.accept(stage(generation=2, stage="absent"), "n1")
    await restart_until_in_sync(ready, life, monkeypatch)
    left = files_of(ready) - before
    assert {each.removesuffix(".copy") for each in left} <= {
        "var/lib/kubefort/spec.json",
        "var/lib/kubefort/owned.json",
    }, left


async def _nothing(host: Host) -> None:
    return None
