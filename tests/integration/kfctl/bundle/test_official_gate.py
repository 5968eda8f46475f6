"""The lab's bundles for `make gate SOURCE=official`, from the real kfctl and a local copy of the sites' layout."""

from pathlib import Path

import pytest
from kfctl.bundle.create import own_architecture
from kfctl.bundle.verify import verify
from kubefort.model.network import policies
from kubefort.model.versions import DEFAULT, pinned

from tests.lab import LabError, bundle, image, machine
from tests.lab.archive import Image
from tests.support.servers import mirror
from tests.support.servers.images import TAG, assert_archive, push, push_enforcer
from tests.support.servers.registry import Reply, docker_registry, serving

VERSION = pinned(DEFAULT)
REPOSITORIES = {"etcd": "etcd", "coredns": "coredns/coredns", "pause": "pause"}


def test_the_lab_adds_only_its_test_image_to_what_kfctl_downloads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    references = {name: f"registry.k8s.io/{repository}:{TAG}" for name, repository in REPOSITORIES.items()}
    files: dict[str, bytes] = {}
    monkeypatch.setenv("KUBEFORT_LAB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv(bundle.OFFICIAL_VARIABLE, str(tmp_path / "bundles"))
    monkeypatch.setattr(machine, "prepare", lambda: None)  # these three need Docker
    monkeypatch.setattr(image, "ensure", lambda suite: suite)
    monkeypatch.setattr(bundle, "_busybox", lambda *_: Image(bundle.TEST_IMAGE, ["/bin/sh"], {}, {}))
    with (
        docker_registry(tmp_path, tmp_path / "storage") as registry,
        serving(lambda request: Reply(body=files[request.path]) if request.path in files else Reply(404)) as site,
    ):
        flags = (f"--registry={registry}", *(f"--{name}-url={site.url}" for name in ("binaries", "github", "helm")))
        monkeypatch.setattr(bundle, "CREATE", (*bundle.CREATE, *flags))
        with pytest.raises(LabError, match=site.url):  # and never a bundle from another source
            bundle.ensure(VERSION)
        for repository in REPOSITORIES.values():
            push(registry, repository)
        push_enforcer(registry)
        kubeadm = mirror.kubeadm([*references.values()])
        files |= mirror.releases(VERSION, "3.5.16", own_architecture(), {"kubeadm": kubeadm})
        directory = bundle.ensure(VERSION)

    manifest = verify(directory)
    assert manifest.kubernetes_version == VERSION
    assert {each.kind for each in manifest.artifacts} == {"binary", "image", "runtime", "cni"}
    assert bundle.references(VERSION) == references | {
        "busybox": bundle.TEST_IMAGE,
        policies.IMAGE_NAME: policies.IMAGE,
    }
    assert_archive(directory / "images/coredns.tar", references["coredns"], own_architecture())
    assert (directory / "bin/kubelet").read_text() == f"kubelet {own_architecture()}"
