"""Add-ons: the manifests and Helm charts that `addons` in cluster.yaml lists. No I/O.

kfctl stores their local files and inline values on the coordinator, and replaces them with references (see
kubefort.model.settings.host_files). So settings and operations hold no values, which can be secrets.
"""

import hashlib
from collections.abc import Mapping

from kubefort.model.document import Document, Object

HELM = "helm"
"""The name of the binary artifact that installs charts. Only the coordinator gets it."""

TIMEOUT_S = 300
"""The default of `timeoutSeconds`."""

MAX_BYTES = 2 << 20
"""The size limit of a chart archive, a values file or a compressed entry of `manifests`."""

API_HOST = "${KUBEFORT_API_HOST}"
API_PORT = "${KUBEFORT_API_PORT}"
POD_SUBNET = "${KUBEFORT_POD_SUBNET}"
"""Placeholders in values and manifests, which the coordinator replaces."""


class Chart(Document, frozen=True):
    """A Helm chart: a local directory or archive, or an exact version in a repository."""

    path: str = ""
    """Directory or `.tgz` file, relative to cluster.yaml, instead of `repository`."""
    repository: str = ""
    """URL of a chart repository, or an `oci://` URL without the chart's name."""
    name: str = ""
    """Name of the chart in the repository."""
    version: str = ""
    """Exact version of the chart in the repository."""

    @property
    def artifact_name(self) -> str:
        """Return the name under which a bundle has this chart from a repository, as an artifact of the kind "chart"."""
        origin = hashlib.sha256(self.repository.rstrip("/").encode()).hexdigest()[:8]
        return f"{self.name}-{self.version.removeprefix('v')}-{origin}"


class Addon(Document, frozen=True):
    """An add-on: manifests, a Helm chart, or only a name that Kubefort knows."""

    name: str
    """Name of the add-on, and of its Helm release. `metrics-server`, `local-path` and `kube-network-policies` need no
    other field."""
    manifests: tuple[str, ...] = ()
    """YAML or JSON files, or directories of them, relative to cluster.yaml."""
    chart: Chart | None = None
    """Helm chart, instead of `manifests`."""
    namespace: str = "default"
    """Namespace of the release, and of objects that name none. It is created if it is missing. An add-on that has
    only a name uses `kube-system` instead of `default`."""
    values: dict[str, object] = {}
    """Values of the chart, which override `valuesFiles`. They are never displayed."""
    values_files: tuple[str, ...] = ()
    """Files with values, relative to cluster.yaml. A later file overrides an earlier one."""
    wait: bool = True
    """Whether to wait until the add-on's workloads are ready before continuing."""
    timeout_seconds: int = TIMEOUT_S
    """Time limit for the installation, and again for the wait."""
    images: tuple[str, ...] = ()
    """Images for `kfctl bundle create --config` that no manifest or template names."""
    version: str = ""
    """Version of an add-on that has only a name, instead of the one that this release of Kubefort pins."""
    sha256: str = ""
    """SHA-256 of the manifest of that `version`, for `kube-network-policies`."""

    @property
    def source(self) -> str:
        """Return what the add-on is made of, for display."""
        if self.chart is None:
            return "manifests"
        return f"chart {self.chart.name} {self.chart.version}" if self.chart.repository else "local chart"

    @property
    def artifact_name(self) -> str:
        """Return the name under which a bundle has what the add-on downloads; "" if it downloads nothing."""
        return self.chart.artifact_name if self.chart and self.chart.repository else ""

    @property
    def base_values(self) -> dict[str, object]:
        """Return the values over which the operator's are merged."""
        return {}

    @property
    def files(self) -> tuple[str, ...]:
        """Return the paths or references of the files that the operator provides."""
        files = [*self.manifests, *self.values_files]
        if self.chart and self.chart.path:
            files.append(self.chart.path)
        return tuple(files)


class AddonArguments(Document, frozen=True):
    """Change the add-ons to `addons`, whose files are stored on the coordinator.

    Attributes:
        install: The names of the add-ons that are new, changed or incomplete. A repair uses only this field.
        remove: The names of the add-ons that are removed, for display.
        remove_pod_network: Whether the pod network may be deleted.
        core: Whether deleted objects of kube-proxy, CoreDNS or kubeadm's RBAC rules are put back.
        skip_delete_hooks: The names of the add-ons whose releases are uninstalled without their hooks.
    """

    addons: tuple[Addon, ...] = ()
    install: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    remove_pod_network: bool = False
    skip_delete_hooks: tuple[str, ...] = ()
    core: bool = False


def api_versions_of(api_object: Object) -> list[str]:
    """Return what a CRD or an APIService adds to Helm's Capabilities.APIVersions; nothing for other objects."""
    kind = api_object.get("kind")
    spec = api_object.get("spec")
    if not isinstance(spec, dict):
        return []
    if kind == "APIService":
        return [f"{spec.get('group')}/{spec.get('version')}"]
    names = spec.get("names")
    versions = spec.get("versions")
    if kind != "CustomResourceDefinition" or not isinstance(names, dict) or not isinstance(versions, list):
        return []
    api_versions = []
    for version in versions:
        if isinstance(version, dict) and version.get("served"):
            group_version = f"{spec.get('group')}/{version.get('name')}"
            api_versions.append(group_version)
            api_versions.append(f"{group_version}/{names.get('kind')}")
    return api_versions


def substitute(text: str, variables: Mapping[str, str]) -> str:
    """Replace the placeholders in `text`. `variables` maps each placeholder to its value."""
    for placeholder, value in variables.items():
        text = text.replace(placeholder, value)
    return text
