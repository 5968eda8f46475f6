"""A local copy of the download site and the registry of Kubernetes, with the lab's binaries and images."""

import contextlib
import json
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.network import policies

from tests.lab import artifacts, bundle, machine
from tests.lab.artifacts import CURRENT
from tests.support.cluster.operator import Operator
from tests.support.kfctl.download_site import Site, serving_site
from tests.support.servers import mirror
from tests.support.servers.registry import docker_registry

_CRICTL = b"#!/bin/sh\necho crictl version v1.34.0\n"
"""The lab has no crictl, and Kubefort does not need it."""


def gateway(operator: Operator) -> str:
    """Return this machine's address on the lab's own bridge."""
    return f"{operator.first.address.rpartition('.')[0]}.1"


@dataclass(frozen=True)
class PatchSite:
    site: Site
    registry: str

    @property
    def settings(self) -> dict[str, str]:
        """The fields of `patches` that name these servers."""
        return {"binariesUrl": self.site.base, "githubUrl": self.site.base, "registry": self.registry}

    def publish(self, version: str, other_binaries: Mapping[str, bytes] | None = None) -> None:
        """Publish the files of CURRENT as the newest patch. They get `version`, which must be as long, as theirs."""
        assert len(version) == len(CURRENT)

        def renamed(content: bytes) -> bytes:
            return content.replace(CURRENT.encode(), version.encode())

        directory = bundle.ensure(CURRENT)
        binaries = {path.name: renamed(path.read_bytes()) for path in directory.glob("bin/kube*")}
        references = artifacts.kubeadm_images(directory / "bin/kubeadm", version)
        # The Corefile depends on the tag of CoreDNS, so kubeadm must name one that suits the lab's older release.
        repository, _, kubeadms_tag = references["coredns"].rpartition(":")
        labs_tag = bundle.references(CURRENT)["coredns"].rpartition(":")[2].ljust(len(kubeadms_tag), "0")
        binaries["kubeadm"] = binaries["kubeadm"].replace(kubeadms_tag.encode(), labs_tag.encode())
        references["coredns"] = f"{repository}:{labs_tag}"
        # The lab's etcd is older than kubeadm's, so the schedule keeps it, and never runs the one from here.
        etcd = references["etcd"].rpartition(":")[2].partition("-")[0]
        binaries |= {"crictl": _CRICTL, **(other_binaries or {})}
        self.site.files |= mirror.releases(version, etcd, "amd64", binaries)

        for name, reference in {**references, policies.IMAGE_NAME: policies.IMAGE}.items():
            stand_in = "pause" if name in ("etcd", policies.IMAGE_NAME) else name
            encoded_config, layers = mirror.read_image(directory / f"images/{stand_in}.tar")
            layers = [renamed(layer) for layer in layers]
            config = json.loads(encoded_config)
            config["rootfs"]["diff_ids"] = [f"sha256:{mirror.sha256(layer)}" for layer in layers]
            repository, _, tag = reference.removeprefix("registry.k8s.io/").partition(":")
            image = (json.dumps(config).encode(), layers)
            mirror.push(self.registry, repository, mirror.bundled_tag(repository, tag), {"amd64": image})


@contextlib.contextmanager
def running(operator: Operator) -> Iterator[PatchSite]:
    machine.install({"docker-registry": "docker-registry"})
    listen = {"addr": f"{gateway(operator)}:0"}
    with (
        tempfile.TemporaryDirectory() as directory,
        docker_registry(Path(directory), Path(directory, "storage"), http=listen) as registry,
        serving_site(gateway(operator)) as site,
    ):
        yield PatchSite(site, registry)
