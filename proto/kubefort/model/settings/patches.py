"""The setting `patches` of cluster.yaml."""

from kubefort.model.document import Document

BINARIES_URL = "https://dl.k8s.io"
REGISTRY_URL = "https://registry.k8s.io"
GITHUB_URL = "https://github.com"


class PatchSettings(Document, frozen=True):
    """How the cluster learns of patch releases of Kubernetes, and when it installs them."""

    check: bool | None = None
    """Whether the leader asks `binariesUrl` for the newest patch once a day. `kfctl init` sets this if it downloads
    Kubernetes. If unset, the leader asks only if there are `windows` and no `trustedKeys`."""
    windows: tuple[str, ...] = ()
    """Maintenance windows in which a patch is installed, such as `Sat,Sun 02:00-05:00`, in the coordinator's time zone.
    Without any, the schedule is off. The drains and health gates are those of `rebootSchedule`."""
    delay_hours: int = 72
    """How long the cluster must have known of a patch before it installs it, from 0 to 2160."""
    binaries_url: str = BINARIES_URL
    """Site that names the newest patch, and has the Kubernetes binaries."""
    registry: str = REGISTRY_URL
    """Registry that has the Kubernetes images."""
    github_url: str = GITHUB_URL
    """Site that has the releases of etcd and crictl."""
