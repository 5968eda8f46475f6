"""Real resources repair each kind of drift within their deadline and report the diff."""

import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from unittest import mock

import pytest
from kubefort.model.hosts.spec import Artifact
from kubefort.system.paths import CONTAINERD_RECORDS
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.route import PodRoutes
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.swap import NoSwap
from kubefort_agent.core.resources.sysctl import Sysctl
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.system import Host

from tests.support.agent.certificates import ADMIN, CA, CLIENT, Signer
from tests.support.agent.commands import Systemctl
from tests.support.agent.kernel_routes import FakeRoutes
from tests.support.agent.reconciler import SPEC, Eager, Life, Wanted, file

SOON, LATER = 10.0, 60.0
"""Deadlines in seconds: for files and systemd, and for state that must be polled from another process."""

CONFIG = Path("/var/lib/kubelet/config.yaml")
UNIT = Unit("kubelet.service", "[Service]\n")
POD = StaticPod("kube-scheduler", b"- --leader-elect=true\n")
PAUSE = Artifact("image", "pause", "d", 1, "registry.k8s.io/pause:3.10")


@dataclass(frozen=True)
class Case:
    name: str
    resources: tuple[Resource, ...]
    tamper: Callable[[Host, Systemctl], Awaitable[None] | None]
    diffs: dict[str, str]
    seconds: float = SOON


def change_unit(**state: str) -> Callable[[Host, Systemctl], None]:
    """Return a function that changes the kubelet's unit."""

    def tamper(host: Host, systemctl: Systemctl) -> None:
        systemctl.units[UNIT.name] = replace(systemctl.units[UNIT.name], **state)

    return tamper


def edit(path: str | Path, text: str | None) -> Callable[[Host, Systemctl], None]:
    """Return a function that writes a file of the host, or deletes it if `text` is None."""

    def tamper(host: Host, systemctl: Systemctl) -> None:
        place = host.path(path)
        place.unlink() if text is None else place.write_text(text)

    return tamper


RECORDS = f"/var/lib/containerd/{CONTAINERD_RECORDS}"


async def removed_image(host: Host, systemctl: Systemctl) -> None:
    """Remove the image and, like containerd, write to the metadata database."""
    await host.containerd.remove_image(PAUSE.ref)
    host.path(RECORDS).write_text("fewer images")


CASES = (
    Case("deleted manifest", (POD,), edit(POD.path, None), {POD.key: f"{POD.path}: is missing"}),
    Case(
        "changed flag",
        (POD,),
        edit(POD.path, "- --leader-elect=false\n"),
        {POD.key: f"{POD.path}: -- --leader-elect=false\n{POD.path}: +- --leader-elect=true"},
    ),
    Case(
        "stopped unit",
        (UNIT,),
        change_unit(active="inactive"),
        {UNIT.key: "kubelet.service: is inactive, expected active"},
    ),
    Case(
        "disabled unit",
        (UNIT,),
        change_unit(file="disabled"),
        {UNIT.key: "kubelet.service: is disabled, expected enabled"},
    ),
    Case(
        "deleted certificate",
        (CertificateFiles(CLIENT, "ECDSA-P256"),),
        edit("/etc/kubernetes/pki/front.crt", None),
        {"certificate front": "/etc/kubernetes/pki/front.crt: /etc/kubernetes/pki/front.crt is missing"},
    ),
    Case(
        "chmod on a key",
        (CertificateFiles(CLIENT, "ECDSA-P256"),),
        lambda host, _: host.path("/etc/kubernetes/pki/front.key").chmod(0o644),
        {"certificate front": "/etc/kubernetes/pki/front.key: mode is 0644, expected 0600"},
    ),
    Case(
        "deleted kubeconfig",
        (Kubeconfig(ADMIN, "ECDSA-P256", "https://192.0.2.1:6443", "kubernetes", CA),),
        edit("/etc/kubernetes/admin.conf", None),
        {"kubeconfig admin.conf": "/etc/kubernetes/admin.conf: /etc/kubernetes/admin.conf is missing"},
    ),
    Case(
        "changed secret",
        (Secret(Path("/etc/kubernetes/pki/sa.key"), "pki/sa.key"),),
        edit("/etc/kubernetes/pki/sa.key", "theirs"),
        {"secret /etc/kubernetes/pki/sa.key": "/etc/kubernetes/pki/sa.key: content differs"},
    ),
    Case(
        "lost sysctl",
        (Sysctl("net.ipv4.ip_forward", "1"),),
        edit("/proc/sys/net/ipv4/ip_forward", "0\n"),
        {"sysctl net.ipv4.ip_forward": "sysctl net.ipv4.ip_forward: is 0, expected 1"},
    ),
    Case(
        "returned swap",
        (NoSwap(),),
        edit("/etc/fstab", "/dev/sdb none swap sw 0 0\n"),
        {"swap": "/etc/fstab: - /dev/sdb none swap sw 0 0"},
    ),
    Case(
        "flushed route",
        (PodRoutes(("10.244.0.0/16",), peers=(("10.244.1.0/24", "192.0.2.2"),)),),
        lambda host, _: host.routes.remove("10.244.0.0/16"),
        {"pod-routes": "route 10.244.1.0/24: is missing, expected via 192.0.2.2"},
        LATER,
    ),
    Case(
        "removed image",
        (Image(PAUSE),),
        removed_image,
        {f"image {PAUSE.ref}": f"image {PAUSE.ref}: is missing"},
        Image.check_interval_s,
    ),
    Case(
        "removed image, containerd's records elsewhere",
        (Image(PAUSE),),
        lambda host, _: host.containerd.remove_image(PAUSE.ref),
        {f"image {PAUSE.ref}": f"image {PAUSE.ref}: is missing"},
        LATER,
    ),
    Case(
        "edited kubelet configuration",
        (File(CONFIG, b"ours\n", unit="kubelet.service"), UNIT),
        edit(CONFIG, "theirs\n"),
        {
            f"file {CONFIG}": f"{CONFIG}: -theirs\n{CONFIG}: +ours",
            UNIT.key: "kubelet.service: was started with an older configuration",
        },
    ),
)


class Coordinator(Signer):
    directory = Path()

    async def secret(self, name: str) -> bytes:
        return b"secret"

    async def artifact(self, artifact: Artifact) -> Path:
        file = self.directory / artifact.name
        file.write_text(artifact.ref)
        return file


@pytest.fixture
def ready(host: Host, tmp_path: Path) -> Host:
    coordinator = Coordinator(CLIENT, ADMIN)
    coordinator.directory = tmp_path
    host.source = coordinator
    host.routes = FakeRoutes()
    host.path(CA).parent.mkdir(parents=True)
    host.path(CA).write_bytes(coordinator.certificate)
    host.path("/etc/fstab").write_text("/dev/sda / ext4 defaults 0 1\n")
    host.path("/proc/sys/net/ipv4/ip_forward").write_text("0\n")
    return host


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
async def test_drift_is_repaired_in_time_and_reported(
    ready: Host,
    systemctl: Systemctl,
    place: Callable[[str, str], Path],
    case: Case,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real, passed = time.monotonic, 0.0
    skew = -real() % 60  # start at a full minute
    monkeypatch.setattr("kubefort_agent.core.reconcile.reconciler.time.monotonic", lambda: real() + skew + passed)
    if case.name == "removed image":
        place(RECORDS, "one image")
    life = Life(ready, Wanted(*case.resources))
    with contextlib.closing(life.reconciler._drift) as drift:
        drift.listen()
        assert await life.cycle(SPEC)
        life.report.events.clear()
        done = case.tamper(ready, systemctl)
        if done is not None:
            await done
        passed = case.seconds
        assert await life.cycle()
        diffs = {event.message.partition(": restored")[0]: "\n".join(event.diff) for event in life.report.events}
        assert {key: diff.replace(str(ready.root), "") for key, diff in diffs.items()} == case.diffs
        assert {event.reason for event in life.report.events} == {"DriftRepaired"}
        life.report.events.clear()
        passed = 2 * case.seconds
        assert await life.cycle()
        assert life.events() == []


async def test_repair_is_reported_if_its_resource_settles_later(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    life = Life(host, Wanted(file("a")))
    assert await life.cycle(SPEC)
    diffs = iter([("is disabled",), ("is deactivating",), ()])
    monkeypatch.setattr(Eager, "diff", mock.AsyncMock(side_effect=diffs))
    life.report.events.clear()
    assert (await life.cycle(), life.events()) == (False, [])
    assert await life.cycle()
    assert [(each.reason, each.diff) for each in life.report.events] == [("DriftRepaired", ("is disabled",))]
