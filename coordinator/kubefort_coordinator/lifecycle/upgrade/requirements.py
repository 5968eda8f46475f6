"""What an upgrade and a rollback both require of a bundle."""

from kubefort.model.settings.cluster import Cluster

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.desired.render import run_modes


def require_systemd_binaries(coordinator: Coordinator, cluster: Cluster, version: str) -> None:
    """Raise Refused if bundle `version` lacks the binary of a component that any host runs as a systemd unit."""
    components: list[str] = []
    for host in coordinator.hosts.members():
        for component, mode in run_modes(cluster, host).items():
            if mode == "systemd" and component not in components:
                components.append(component)
    coordinator.bundles.require_binaries(version, components)
