"""Smoke tests of new binaries and images, and which of them a spec asks for."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from kubefort.model.hosts import reasons
from kubefort.model.hosts.spec import Artifact, SmokeTestSpec, Upgrade
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.system.process import CommandFailed
from kubefort_agent import desired
from kubefort_agent.core.resources import smoke_test
from kubefort_agent.core.resources.binary import Binary
from kubefort_agent.core.resources.image import Image
from kubefort_agent.core.resources.smoke_test import SmokeTest
from kubefort_agent.system import CoordinatorSource, Host
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.binaries import Failure, FakeBinaries, Reply
from tests.support.agent.specs import make_cluster, make_spec

KUBELET = SmokeTest(
    "1", Artifact("binary", "kubelet", "3" * 64, 1, version="v1.36.2"), "host", ("/kubelet", "--version")
)
FACTS = HostFacts(containerd_version="1.7.24")


@pytest.mark.parametrize(
    ("content", "found"),
    [
        ("#!/bin/sh\necho Kubernetes v1.36.2+vendor.1", ""),
        ("#!/bin/sh\necho Kubernetes v1.36.20", "v1.36.20"),
        ("#!/bin/sh\necho GLIBC_2.99 not found >&2; exit 1", "GLIBC_2.99"),
        ("#!/bin/sh\nwhile :; do /bin/sleep 1; done", "3 s"),
        ("\x7fELF\0for another machine", "Exec format error"),
    ],
)
async def test_binary_is_executed(
    host: Host, place: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch, content: str, found: str
) -> None:
    monkeypatch.setattr(smoke_test, "TIMEOUT_S", 3.0 if "sleep" in content else 60.0)
    place("/kubelet", content).chmod(0o755)
    await KUBELET.apply(host)
    lines = await KUBELET.diff(host)
    assert [found in line for line in lines] == ([True] if found else [])
    assert (KUBELET.diff_reason(host) == reasons.SMOKE_TEST_FAILED) == bool(found)


async def test_smoke_test_runs_once_for_each_request(host: Host, place: Callable[[str, str], Path]) -> None:
    runs = place("/runs", "")
    place("/kubelet", f"#!/bin/sh\necho >> {runs}; exit 1").chmod(0o755)
    for each in (KUBELET, KUBELET, replace(KUBELET, id="2")):
        await each.apply(host)
    assert runs.read_text() == "\n\n"


async def test_container_of_a_crashed_agent_is_removed(host: Host, binaries: FakeBinaries) -> None:
    image = SmokeTest("1", Artifact("image", "etcd", "3" * 64, 1, "r.io/etcd:1"), "containerd", ("etcd", "--version"))
    await image.apply(host)
    for undo in await image.undo(host):
        await undo.run(host)
    verbs = [call[2] for call in binaries.calls("ctr")]
    assert verbs == ["tasks", "containers", "snapshots", "run", "tasks", "containers", "snapshots"]


OLD_IMAGE, NEW_IMAGE = (Artifact("image", "etcd", tag * 64, 1, f"r.io/etcd:{tag}") for tag in "12")
IMAGE = SmokeTest("1", NEW_IMAGE, "containerd", ("etcd", "--version"), OLD_IMAGE)


@pytest.mark.parametrize(
    ("fails", "counts"),
    [(lambda runs: "r.io/etcd:2" in runs[-1], True), (lambda runs: True, False), (lambda runs: len(runs) == 1, False)],
    ids=["new-image", "every-image", "first-time"],
)
async def test_image_fails_only_if_it_is_the_cause(
    host: Host, binaries: FakeBinaries, fails: Callable[[list[list[str]]], bool], counts: bool
) -> None:
    def ctr(argv: list[str]) -> Reply:
        runs = [call for call in binaries.calls("ctr") if "run" in call]
        return Failure("cannot start") if "run" in argv and fails(runs) else ""

    binaries.add("ctr", ctr)
    await IMAGE.apply(host)
    assert bool(await IMAGE.diff(host)) == counts


async def test_no_result_is_stored_while_containerd_is_down(host: Host, binaries: FakeBinaries) -> None:
    binaries.add("ctr", Failure("cannot connect"))
    with pytest.raises(CommandFailed):
        await IMAGE.apply(host)
    assert (bool(await IMAGE.diff(host)), IMAGE.diff_reason(host)) == (True, reasons.OUT_OF_SYNC)


async def test_staged_image_is_imported_again_from_a_replaced_bundle(
    host: Host, place: Callable[[str, str], Path]
) -> None:
    class Source(CoordinatorSource):
        async def artifact(self, artifact: Artifact) -> Path:
            return place("/archive", artifact.ref)

    host.source = Source()
    first, second = (Artifact("image", "etcd", digit * 64, 1, "r.io/etcd:1") for digit in "12")
    await Image(first, staged=True).apply(host)
    assert await Image(first, staged=True).diff(host) == await Image(second).diff(host) == ()
    assert await Image(second, staged=True).diff(host)


def test_new_artifacts_are_tried_in_their_run_modes() -> None:
    cluster = make_cluster(components={"kube-scheduler": ComponentSettings(run_mode="docker")})
    names = ("kube-apiserver", "kube-scheduler", "kube-proxy", "coredns", "busybox")
    new = (
        *(Artifact("image", name, "3" * 64, 1, f"r.io/{name}:new") for name in names),
        *(each for each in make_spec().artifacts if each.name == "pause"),
        KUBELET.artifact,
        Artifact("runtime", "runc", "4" * 64, 1),
    )
    spec = make_spec(cluster, upgrade=Upgrade("v1.37.0", new, "artifacts"), smoke_test=SmokeTestSpec("1", new))
    without_runc = replace(FACTS, runtime=replace(FACTS.runtime, own=FACTS.runtime.own - {"runc"}))
    runs = {
        each.artifact.name: each.runner for each in desired.resources(spec, without_runc) if isinstance(each, SmokeTest)
    }
    assert runs == {
        **dict.fromkeys(("kube-apiserver", "kube-proxy", "coredns"), "containerd"),
        "kube-scheduler": "docker",
        "kubelet": "host",
        "runc": "host",
    }
    tests = (each for each in desired.resources(spec, FACTS) if isinstance(each, SmokeTest) and each.runner != "host")
    assert all(each.in_use in spec.artifacts for each in tests if each.artifact.name.startswith("kube-"))


def test_smoke_test_of_a_component_does_not_replace_its_running_binary() -> None:
    before = desired.resources(make_spec(), FACTS)
    after = desired.resources(make_spec(smoke_test=SmokeTestSpec("1", (KUBELET.artifact,))), FACTS)
    binary, run = (each for each in after if each not in before)
    assert tuple(each for each in after if each in before) == before
    assert isinstance(binary, Binary)
    assert isinstance(run, SmokeTest)
    assert replace(run, flags=(), unit=None) == replace(KUBELET, command=(str(binary.path), "--version"))


@pytest.mark.parametrize(("flag", "fails"), [("--good=1", False), ("--gone=1", True)])
async def test_binary_must_accept_its_flags(
    host: Host, place: Callable[[str, str], Path], flag: str, fails: bool
) -> None:
    script = (
        '#!/bin/sh\ncase "$*" in --gone*) echo "unknown $1" >&2; exit 1;; *--version) echo v1.36.2;; *) exit 1;; esac'
    )
    place("/kubelet", script).chmod(0o755)
    test = replace(KUBELET, flags=(flag,))
    await test.apply(host)
    assert [flag in line for line in await test.diff(host)] == [True] * fails


def test_components_are_tried_with_the_flags_of_the_new_version() -> None:
    given = {"kube-apiserver": {"v": "4", "cloud-provider": "external", "bind-address": "$(IP)"}, "kubelet": {"v": "3"}}
    cluster = make_cluster(components={name: ComponentSettings(extra_args={**each}) for name, each in given.items()})
    images = (Artifact("image", name, "3" * 64, 1, f"r.io/{name}:3.6.13-0") for name in ("kube-apiserver", "etcd"))
    new = (*images, KUBELET.artifact)
    spec = make_spec(cluster, upgrade=Upgrade("v1.37.0", new, "artifacts"), smoke_test=SmokeTestSpec("1", new))
    flags = {each.artifact.name: each.flags for each in desired.resources(spec, FACTS) if isinstance(each, SmokeTest)}
    assert {"--v=4", "--secure-port=6443"} <= {*flags["kube-apiserver"]}
    assert not any(each.startswith("--cloud-provider") for each in flags["kube-apiserver"])
    assert "--feature-gates=InitialCorruptCheck=true" in flags["etcd"]
    assert "--v=3" in flags["kubelet"]


def checking_ctr(argv: list[str]) -> Reply:
    """Fail for the images that the mounted file lists."""
    if "run" not in argv or "-c" not in argv:
        return ""
    mounts = [dict(item.split("=", 1) for item in word.split(",")) for word in argv if word.startswith("--mount")]
    assert [mount["options"] for mount in mounts] == ["rbind:ro"] * 2
    (config,) = [mount for mount in mounts if mount["dst"] == argv[-1]]
    is_listed = any(word in argv for word in Path(config["src"]).read_text().split())
    return Failure("has the same name") if is_listed else ""


@pytest.mark.parametrize(
    ("rejecting", "fails", "unchecked"),
    [((), False, 0), ((NEW_IMAGE,), True, 0), ((NEW_IMAGE, OLD_IMAGE), False, 1)],
)
async def test_an_image_must_accept_its_configuration(
    host: Host, binaries: FakeBinaries, *, rejecting: tuple[Artifact, ...], fails: bool, unchecked: int
) -> None:
    binaries.add("ctr", checking_ctr)
    content = " ".join(image.ref for image in rejecting).encode()
    config = smoke_test.ConfigCheck(("-c", "-f"), Path("/etc/a.cfg"), content, (Path("/ca.crt"),))
    verdict = await replace(IMAGE, config=config).verdict(host)
    assert ("has the same name" in (verdict.failure or ""), len(verdict.unchecked)) == (fails, unchecked)
