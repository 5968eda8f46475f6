"""Bundles that kfctl adds to a simulated cluster."""

from pathlib import Path
from typing import Any

from kubefort.model.settings.cluster import Cluster

from tests.explore.bundles import bundle
from tests.explore.cluster import SimulatedCluster

WITH_ETCD_STEP: dict[str, Any] = {
    "releases": {"v1.34.3": "3.5.26", "v1.35.6": "3.6.13"},
    "kubernetes_version": "v1.34.3",
}
"""The options of `simulate` for a cluster whose upgrade to v1.35.6 brings the next minor version of etcd."""


def run_added_bundles(cluster: SimulatedCluster) -> None:
    """Let the simulated hosts run the bundles that are added from now on."""
    simulation = cluster.simulation

    def register(answer: Any) -> Any:
        stored, version = cluster.coordinator.bundles, answer.kubernetes_version
        simulation.etcd_versions[version] = stored.get(version).etcd_version
        simulation.releases |= {artifact.sha256: version for artifact in stored.artifacts(version)}
        return answer

    simulation.tap.after["AddBundle"] = register


def replace_downloads(cluster: SimulatedCluster) -> list[tuple[Cluster, str | None]]:
    """Have kfctl make tiny bundles instead of downloading. Return a list of the settings and the etcd of each."""
    downloads = []

    def download(settings: Cluster, *_: object, etcd: str | None = None, **__: object) -> Path:
        downloads.append((settings, etcd))
        version = settings.kubernetes_version
        return bundle(cluster.directory / f"download-{version}", version, etcd=etcd or "3.6.13")

    run_added_bundles(cluster)
    cluster.replace("kfctl.actions.upgrades.bundles.download", download)
    cluster.replace("os.geteuid", lambda: 0)
    return downloads
