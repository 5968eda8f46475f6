"""A coordinator without hosts, whose add-ons go to a real API server through a real helm."""

import asyncio
import contextlib
import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kubefort.config import addon_files, loader
from kubefort.model import document
from kubefort.model.operations.operation import ApplyArguments, OperationState, Plan
from kubefort.model.releases.bundle import BundleArtifact, Manifest
from kubefort.model.settings.cluster import Cluster
from kubefort.pki.ca import CertificateAuthority
from kubefort.system import files, process
from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.state.records.documents import ClusterRecord
from kubefort_coordinator.lifecycle.addons import drift
from kubefort_coordinator.registry import with_features

from tests.lab.artifacts import CURRENT
from tests.support.coordinator.kinds import OPERATION_TYPES, PLANNERS
from tests.support.parity.api_server import ApiServer

Object = dict[str, Any]
DATA = Path(__file__).parents[2] / "data/addons"


def thing(kind: str, name: str, api_version: str = "v1", **more: Any) -> Object:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **more}


@dataclass
class Site:
    """The coordinator, the operator's directory, and the namespace that one test uses."""

    coordinator: Coordinator
    runner: Runner
    server: ApiServer
    directory: Path
    binary: Path
    namespace: str

    def manifests(self, name: str, *objects: Object, **more: Any) -> Object:
        """Write a manifest, and return its entry of `addons`."""
        files.write(self.directory / f"{name}.yaml", "\n---\n".join(f"# {name}\n{json.dumps(o)}" for o in objects))
        return {"name": name, "namespace": self.namespace, "manifests": [f"{name}.yaml"], "wait": False, **more}

    def chart(self, name: str, *objects: Object, **more: Any) -> Object:
        """Write a chart, and return its entry of `addons`."""
        shutil.rmtree(self.directory / name, ignore_errors=True)
        files.write(self.directory / name / "Chart.yaml", f"{{apiVersion: v2, name: {name}, version: 1.0.0}}")
        for number, each in enumerate(objects):
            files.write(self.directory / name / f"templates/{number}.yaml", json.dumps(each))
        return {"name": name, "namespace": self.namespace, "chart": {"path": name}, "wait": False, **more}

    def example(self, name: str, chart: str, **more: Any) -> Object:
        """Return an entry of `addons` for a chart in tests/data/addons."""
        return {"name": name, "namespace": self.namespace, "chart": {"path": str(DATA / chart)}, "wait": False, **more}

    async def plan(self, *addons: Object, **flags: Any) -> list[str]:
        """Return the lines of `kfctl plan`, without the namespace of the test."""
        plan = await self.start(*addons, dry_run=True, **flags)
        return [each.replace(f"{self.namespace}/", "") for each in plan.differences]

    async def start(self, *addons: Object, dry_run: bool = False, **flags: Any) -> Plan:
        """Do what `kfctl apply` does, without following the operation."""
        file = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "addons": addons}
        return await self.send(file, dry_run=dry_run, **flags)

    async def send(self, file: Object, *, dry_run: bool = False, **flags: Any) -> Plan:
        """Like `start`, for a whole cluster.yaml."""
        content, current = json.dumps(file).encode(), self.coordinator.records.require_cluster().cluster
        read = addon_files.read(loader.parse(content, "cluster.yaml", current)[0], self.directory)
        stored = {name: self.coordinator.pki.store_file(each, dry_run=dry_run) for name, each in read.items()}
        request = (PLANNERS["apply"], ApplyArguments("cluster.yaml", content, stored, **{"yes": True, **flags}))
        await drift.refresh(self.coordinator)
        if dry_run:
            return await planner.preview(*request, self.runner, self.coordinator)
        await planner.require_consent(*request, self.runner, self.coordinator)
        return planner.start(*request, self.runner, self.coordinator)

    async def end(self, state: OperationState) -> OperationState:
        return [each async for each in self.runner.watch(state.id)][-1]

    async def apply(self, *addons: Object, status: str = "succeeded", **flags: Any) -> OperationState:
        state = await self.end((await self.start(*addons, **flags)).operations[0])
        assert state.status == status, state.error
        return state

    async def reasons(self) -> list[str]:
        await drift.check(self.coordinator, self.server.client)
        return [each.reason for each in drift.problems(self.coordinator)]

    async def get(self, kind: str, name: str, api_version: str = "v1") -> Any:
        return await self.server.client.get(kind, name, self.namespace, api_version)

    async def config_maps(self) -> dict[str, str]:
        """Return name → UID."""
        found = await self.server.client.list("ConfigMap", self.namespace)
        return {each["metadata"]["name"]: each["metadata"]["uid"] for each in found}

    async def helm(self, *argv: str) -> str:
        """Run helm as another administrator."""
        crt, key = self.server.ca.issue("someone", "system:masters").write(self.directory, "someone")
        config = {
            "clusters": [{"name": "c", "cluster": {"server": self.server.url, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "u", "user": {"client-certificate": str(crt), "client-key": str(key)}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": self.namespace}}],
            "current-context": "c",
        }
        files.write(self.directory / "kubeconfig", json.dumps(config), 0o600)
        env = {"KUBECONFIG": str(self.directory / "kubeconfig"), "HOME": str(self.directory), "NO_PROXY": "*"}
        return (await process.run(str(self.binary), *argv, env=env)).stdout

    def write_bundle(self, charts: dict[str, Path]) -> None:
        """Give the coordinator a bundle with helm and these chart archives, by artifact name."""
        bundle = self.coordinator.directory / "bundles" / CURRENT
        shutil.rmtree(bundle, ignore_errors=True)
        files.make_directory(bundle)
        lines = [BundleArtifact("binary", "helm", "helm", "0" * 64, 1)]
        files.write(bundle / "helm", f'#!/bin/sh\nexec {self.binary} "$@"\n')
        for name, archive in charts.items():
            shutil.copy(archive, bundle / name)
            lines.append(BundleArtifact("chart", name, name, "0" * 64, 1))
        files.write(bundle / "manifest.json", document.encode(Manifest(CURRENT, "3.6.0", tuple(lines))))
        self.coordinator.bundles = type(self.coordinator.bundles)(bundle.parent)


@contextlib.asynccontextmanager
async def site_of(server: ApiServer, directory: Path, helm: Path, namespace: str) -> AsyncIterator[Site]:
    files.make_directory(directory / "coordinator")
    coordinator = with_features(Coordinator(directory / "coordinator"))
    ca = CertificateAuthority(server.ca.certificate.decode(), server.ca.pair.key.decode())
    coordinator.pki.ensure_cluster_keys("ECDSA-P256", {"kubernetes": ca})
    cluster = Cluster(CURRENT, endpoint="api.example:8443", pod_network="external")
    coordinator.records.put_cluster(ClusterRecord(cluster=cluster, first="cp-1", bootstrapped=True))
    coordinator.kubernetes = lambda *hosts: server.client_of("kubefort", "system:masters")  # type: ignore[method-assign]
    runner = Runner(coordinator, OPERATION_TYPES)
    site = Site(coordinator, runner, server, directory, helm, namespace)
    site.write_bundle({})
    task = asyncio.create_task(runner.run())
    try:
        yield site
    finally:
        task.cancel()
        await asyncio.wait({task})
        coordinator.close()
