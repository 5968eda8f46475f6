"""Work out which charts and images the add-ons in cluster.yaml need, and download the charts."""

import asyncio
import contextlib
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.config import addon_files, charts, loader, manifests
from kubefort.errors import InvalidInput, KubefortError
from kubefort.model import document
from kubefort.model.settings.addons import API_HOST, API_PORT, POD_SUBNET, Addon, Chart, api_versions_of, substitute
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import NamedAddon
from kubefort.model.versions import Version
from kubefort.system.process import CommandFailed, run

from kfctl.bundle import pod_images
from kfctl.bundle.download import download
from kfctl.bundle.pod_images import Use
from kfctl.bundle.registry import Reference

_BUILT_IN_KINDS = {
    "v1": "ConfigMap Endpoints Namespace PersistentVolumeClaim Pod Secret Service ServiceAccount",
    "admissionregistration.k8s.io/v1": "MutatingWebhookConfiguration ValidatingWebhookConfiguration",
    "apiextensions.k8s.io/v1": "CustomResourceDefinition",
    "apiregistration.k8s.io/v1": "APIService",
    "apps/v1": "DaemonSet Deployment ReplicaSet StatefulSet",
    "autoscaling/v2": "HorizontalPodAutoscaler",
    "batch/v1": "CronJob Job",
    "coordination.k8s.io/v1": "Lease",
    "discovery.k8s.io/v1": "EndpointSlice",
    "networking.k8s.io/v1": "Ingress IngressClass NetworkPolicy",
    "node.k8s.io/v1": "RuntimeClass",
    "policy/v1": "PodDisruptionBudget",
    "rbac.authorization.k8s.io/v1": "ClusterRole ClusterRoleBinding Role RoleBinding",
    "scheduling.k8s.io/v1": "PriorityClass",
    "storage.k8s.io/v1": "CSIDriver StorageClass",
}
"""Kinds that charts look for in Capabilities.APIVersions. Without a cluster, helm lists no kinds there."""


@dataclass(frozen=True)
class ClusterConfigFile:
    """A cluster.yaml, and the directory at which its relative paths start.

    `api_versions` are the APIs that the cluster has although no add-on defines them.
    """

    cluster: Cluster
    directory: Path
    api_versions: tuple[str, ...] = ()

    @classmethod
    def load(cls, path: Path, api_versions: tuple[str, ...] = ()) -> ClusterConfigFile:
        """Read and validate cluster.yaml. Raises InvalidInput."""
        cluster, _warnings = loader.load(path)
        return cls(cluster, path.absolute().parent, api_versions)

    @property
    def has_charts(self) -> bool:
        return any(addon.chart for addon in self.cluster.all_addons)

    @property
    def repositories(self) -> tuple[str, ...]:
        """The URLs from which the add-ons' charts and manifests are downloaded, each once."""
        urls = []
        for addon in self.cluster.all_addons:
            if addon.chart:
                urls.append(addon.chart.repository)
            elif isinstance(addon, NamedAddon):
                urls.append(addon.url)
        return tuple(dict.fromkeys(url for url in urls if url))


@dataclass
class AddonArtifacts:
    """The charts and images that the add-ons need.

    Attributes:
        charts: The files of charts and of downloaded manifests, by artifact name.
        users: For each artifact name and each image reference, the names of the add-ons that use it.
    """

    charts: dict[str, Path] = field(default_factory=dict)
    images: list[Reference] = field(default_factory=list)
    users: dict[str, tuple[str, ...]] = field(default_factory=dict)

    def add_user(self, key: str, addon: Addon) -> None:
        users = self.users.get(key, ())
        if addon.name not in users:
            self.users[key] = (*users, addon.name)


@dataclass(frozen=True)
class Collector:
    """Renders the add-ons for a Kubernetes `version`, and saves their charts in the directory `bundle`."""

    config: ClusterConfigFile
    version: Version
    helm: Path
    bundle: Path
    mirrors: Mapping[str, str]
    note: Callable[[str], None]

    def collect(self, present: Mapping[str, Path]) -> AddonArtifacts:
        """Return what the add-ons need. Charts that are `present` are not downloaded again. Raises KubefortError."""
        artifacts = AddonArtifacts(charts=dict(present))
        addons = self.config.cluster.all_addons
        # The APIs that a chart finds when it is rendered. `_images_of_install` adds those that each add-on defines.
        apis = _built_in_apis() | set(self.config.api_versions)

        # First pass: render as on a new cluster, where a chart finds only the CRDs of the add-ons before it.
        # A chart that fails to render gets another chance in the second pass.
        install_images: dict[str, list[Use]] = {}
        for addon in addons:
            with _errors_naming(addon), contextlib.suppress(CommandFailed):
                install_images[addon.name] = self._images_of_install(addon, artifacts, apis)

        # Second pass: render as on a running cluster, which has the CRDs of all add-ons.
        for addon in addons:
            with _errors_naming(addon):
                rendered = self._images_of_install_and_upgrade(addon, artifacts, apis, install_images.get(addon.name))
                listed = [pod_images.use_of(image) for image in addon.images]
            for use in dict.fromkeys(rendered + listed):
                self._record_image(addon, use, artifacts)
        return artifacts

    def _record_image(self, addon: Addon, use: Use, artifacts: AddonArtifacts) -> None:
        """Add an image to `artifacts`, and warn if the bundle's copy may not be what the pods run."""
        if use.reference not in artifacts.images:
            artifacts.images.append(use.reference)
        artifacts.add_user(str(use.reference), addon)
        if use.is_always_pulled:
            self.note(
                f"warning: add-on {addon.name}: pods with {use.reference} cannot start without its registry, because "
                "imagePullPolicy is Always, which is the default for the tag latest; set it to IfNotPresent"
            )
        elif use.reference.version == "latest":
            self.note(f"warning: add-on {addon.name}: {use.reference} can differ in the next bundle; pin a version")

    def _images_of_install(self, addon: Addon, artifacts: AddonArtifacts, apis: set[str]) -> list[Use]:
        """Return the images of an add-on's installation, and add the APIs that the add-on defines to `apis`."""
        if isinstance(addon, NamedAddon) and addon.url:
            yaml_streams = [manifests.read(self._fetch_manifest(addon, artifacts))]
        elif addon.chart is None:
            yaml_streams = self._read_local_manifests(addon)
        else:
            chart_path = self._fetch_chart(addon, addon.chart, artifacts)
            apis.update(_apis_defined_in(self._crds_of(chart_path)))
            yaml_streams = [self._render(addon, chart_path, apis)]
        for stream in yaml_streams:
            apis.update(_apis_defined_in(stream))
        uses: list[Use] = []
        for stream in yaml_streams:
            uses += pod_images.find(stream)
        return uses

    def _fetch_manifest(self, addon: NamedAddon, artifacts: AddonArtifacts) -> Path:
        """Download an add-on's manifest unless `artifacts` has it, record its use, and return its path."""
        name = addon.artifact_name
        if name not in artifacts.charts:
            self.note(f"downloading {addon.url}")
            artifacts.charts[name] = self.bundle / f"charts/{name}.yaml"
            download(addon.url, artifacts.charts[name], addon.sha256)
        artifacts.add_user(name, addon)
        return artifacts.charts[name]

    def _read_local_manifests(self, addon: Addon) -> list[str]:
        yaml_streams = []
        for name in addon.manifests:
            for path in manifests.files(self.config.directory / name):
                yaml_streams.append(self._fill_placeholders(manifests.read(path)))
        return yaml_streams

    def _crds_of(self, chart_path: Path) -> str:
        """Return the CRDs of a chart as a YAML stream."""
        crds = asyncio.run(run(str(self.helm), "show", "crds", str(chart_path), timeout=charts.TIMEOUT_S)).stdout
        # helm may omit the separators between the documents.
        return re.sub(r"(?m)^(?=apiVersion:)", "---\n", crds)

    def _images_of_install_and_upgrade(
        self, addon: Addon, artifacts: AddonArtifacts, apis: set[str], install_images: list[Use] | None
    ) -> list[Use]:
        """Return the images that an add-on uses when it is installed and when it is upgraded.

        `install_images` is the result of the first pass, or None if that failed to render the installation.
        """
        if install_images is None:
            try:
                install_images = self._images_of_install(addon, artifacts, apis)
            except CommandFailed as error:
                if not addon.images:
                    raise InvalidInput(
                        error.stderr.strip() or error.message,
                        "if the chart needs an API that no add-on defines, pass --api-versions GROUP/VERSION; if it "
                        "needs objects from the cluster, list all its images in the add-on's `images`",
                    ) from error
                reason = error.stderr.strip().partition("\n")[0]
                self.note(
                    f"warning: add-on {addon.name}: cannot render it, so only its `images` are collected: {reason}"
                )
                return []
        if addon.chart is None:
            return install_images
        try:
            chart_path = self._fetch_chart(addon, addon.chart, artifacts)
            upgrade_images = pod_images.find(self._render(addon, chart_path, apis, "--is-upgrade"))
        except CommandFailed:  # some charts need their secrets from a cluster
            self.note(f"warning: add-on {addon.name}: cannot render an upgrade; list its extra images in `images`")
            return install_images
        return install_images + upgrade_images

    def _render(self, addon: Addon, chart: Path, apis: set[str], *flags: str) -> str:
        """Return the YAML stream that `helm template` prints for a cluster that has `apis`."""
        with tempfile.TemporaryDirectory() as values_directory:
            command = [str(self.helm), "template", addon.name, str(chart), f"--namespace={addon.namespace}", *flags]
            command += [f"--kube-version={self.version}", "--skip-tests", "--include-crds"]
            for number, text in enumerate(self._values(addon)):
                Path(values_directory, f"{number}.yaml").write_text(self._fill_placeholders(text), encoding="utf-8")
                command.append(f"--values={values_directory}/{number}.yaml")
            command += [f"--api-versions={api}" for api in sorted(apis)]
            return asyncio.run(run(*command, timeout=charts.TIMEOUT_S)).stdout

    def _fetch_chart(self, addon: Addon, chart: Chart, artifacts: AddonArtifacts) -> Path:
        """Return the path of an add-on's chart. Download the chart, or a local chart's dependencies, if needed."""
        if chart.path:
            path = self.config.directory / chart.path
            for name in asyncio.run(charts.add_dependencies(self.helm, path, self.mirrors)):
                self.note(f"saved the dependency {name} in {path / 'charts'}; keep it with cluster.yaml")
            return path
        name = chart.artifact_name
        if name not in artifacts.charts:
            self.note(f"downloading the chart {chart.name} {chart.version} from {chart.repository}")
            artifacts.charts[name] = self.bundle / "charts" / f"{name}.tgz"
            asyncio.run(charts.pull(self.helm, chart, artifacts.charts[name], self.mirrors))
        artifacts.add_user(name, addon)
        return artifacts.charts[name]

    def _values(self, addon: Addon) -> Iterator[str]:
        """Yield the content of each values file for helm. A later one overrides an earlier one."""
        yield document.encode(addon.base_values).decode()
        for name in addon.values_files:
            yield addon_files.read_values(self.config.directory / name).decode()
        yield document.encode(addon.values).decode()

    def _fill_placeholders(self, text: str) -> str:
        """Fill in the placeholders. The API's address may be unknown here, and does not affect the images."""
        subnets = self.config.cluster.pod_subnets
        return substitute(text, {API_HOST: "192.0.2.1", API_PORT: "6443", POD_SUBNET: subnets[0]})


@contextlib.contextmanager
def _errors_naming(addon: Addon) -> Iterator[None]:
    """Put the add-on's name before the message of a KubefortError."""
    try:
        yield
    except KubefortError as error:
        raise InvalidInput(f"cannot collect the add-on {addon.name}: {error.message}", error.hint) from error


def _built_in_apis() -> set[str]:
    """Return the APIs of every cluster in helm's two forms: "apps/v1" and "apps/v1/Deployment"."""
    apis = set(_BUILT_IN_KINDS)
    for api_version, kinds in _BUILT_IN_KINDS.items():
        apis.update(f"{api_version}/{kind}" for kind in kinds.split())
    return apis


def _apis_defined_in(yaml_stream: str) -> list[str]:
    """Return the APIs that the CRDs and APIServices in a YAML stream define."""
    apis: list[str] = []
    for text in re.split(r"(?m)^---.*$", yaml_stream):
        if "CustomResourceDefinition" not in text and "APIService" not in text:
            continue
        with contextlib.suppress(InvalidInput):  # the text may be only comments, or part of an object
            apis += [api for item in manifests.objects(text, "") for api in api_versions_of(item)]
    return apis
