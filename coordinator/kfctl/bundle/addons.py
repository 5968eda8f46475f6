"""Work out which charts and images the add-ons in cluster.yaml need, and download the charts."""

from __future__ import annotations

import asyncio
import contextlib
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.config import charts, loader, manifests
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

_BUILT_IN = {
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
        return cls(loader.load(path)[0], path.absolute().parent, api_versions)

    @property
    def has_charts(self) -> bool:
        return any(addon.chart for addon in self.cluster.all_addons)

    @property
    def repositories(self) -> tuple[str, ...]:
        found = (
            addon.chart.repository if addon.chart else addon.url if isinstance(addon, NamedAddon) else ""
            for addon in self.cluster.all_addons
        )
        return tuple(dict.fromkeys(filter(None, found)))


@dataclass
class AddonArtifacts:
    """Chart archives by artifact name, images, and for each such name or reference the add-ons that use it."""

    charts: dict[str, Path] = field(default_factory=dict)
    images: list[Reference] = field(default_factory=list)
    users: dict[str, tuple[str, ...]] = field(default_factory=dict)

    def add_user(self, key: str, addon: Addon) -> None:
        self.users[key] = tuple(dict.fromkeys((*self.users.get(key, ()), addon.name)))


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
        needs = AddonArtifacts(dict(present))
        addons = self.config.cluster.all_addons
        apis = {f"{version}/{kind}" for version, kinds in _BUILT_IN.items() for kind in kinds.split()}
        apis |= {*_BUILT_IN, *self.config.api_versions}
        first: dict[str, list[Use]] = {}
        for addon in addons:  # as on a new cluster, where a chart finds the CRDs of the add-ons before it
            with _collecting(addon), contextlib.suppress(CommandFailed):
                first[addon.name] = self._install(addon, needs, apis)
        for addon in addons:  # as on a running cluster, which has the CRDs of all of them
            with _collecting(addon):
                uses = self._change(addon, needs, apis, first.get(addon.name))
                listed = [pod_images.use_of(image) for image in addon.images]
            for use in dict.fromkeys((*uses, *listed)):
                self._add(addon, use, needs)
        return needs

    def _add(self, addon: Addon, use: Use, needs: AddonArtifacts) -> None:
        if use.reference not in needs.images:
            needs.images.append(use.reference)
        needs.add_user(str(use.reference), addon)
        if use.is_always_pulled:
            self.note(
                f"warning: add-on {addon.name}: pods with {use.reference} cannot start without its registry, because "
                "imagePullPolicy is Always, which is the default for the tag latest; set it to IfNotPresent"
            )
        elif use.reference.version == "latest":
            self.note(f"warning: add-on {addon.name}: {use.reference} can differ in the next bundle; pin a version")

    def _install(self, addon: Addon, needs: AddonArtifacts, apis: set[str]) -> list[Use]:
        """Return the images of an installation, and add the APIs that it defines to `apis`."""
        if isinstance(addon, NamedAddon) and addon.url:
            if (name := addon.artifact_name) not in needs.charts:
                self.note(f"downloading {addon.url}")
                download(addon.url, needs.charts.setdefault(name, self.bundle / f"charts/{name}.yaml"), addon.sha256)
            needs.add_user(name, addon)
            texts = [manifests.read(needs.charts[name])]
        elif addon.chart is None:
            paths = (path for name in addon.manifests for path in manifests.files(self.config.directory / name))
            texts = [self._substituted(manifests.read(path)) for path in paths]
        else:
            chart = self._chart(addon, addon.chart, needs)
            crds = asyncio.run(run(str(self.helm), "show", "crds", str(chart), timeout=charts.TIMEOUT_S)).stdout
            apis.update(_defined(re.sub(r"(?m)^(?=apiVersion:)", "---\n", crds)))  # helm may omit the separators
            texts = [self._render(addon, chart, apis)]
        apis.update(api for text in texts for api in _defined(text))
        return [each for text in texts for each in pod_images.find(text)]

    def _change(self, addon: Addon, needs: AddonArtifacts, apis: set[str], installed: list[Use] | None) -> list[Use]:
        """Return the images of an installation and of an upgrade. `installed` is None if they are not known yet."""
        try:
            uses = self._install(addon, needs, apis) if installed is None else installed
        except CommandFailed as error:
            if not addon.images:
                raise InvalidInput(
                    error.stderr.strip() or error.message,
                    "if the chart needs an API that no add-on defines, pass --api-versions GROUP/VERSION; if it needs "
                    "objects from the cluster, list all its images in the add-on's `images`",
                ) from error
            why = error.stderr.strip().partition("\n")[0]
            self.note(f"warning: add-on {addon.name}: cannot render it, so only its `images` are collected: {why}")
            return []
        if addon.chart is not None:
            try:
                chart = self._chart(addon, addon.chart, needs)
                return uses + pod_images.find(self._render(addon, chart, apis, "--is-upgrade"))
            except CommandFailed:  # some charts need their secrets from a cluster
                self.note(f"warning: add-on {addon.name}: cannot render an upgrade; list its extra images in `images`")
        return uses

    def _render(self, addon: Addon, chart: Path, apis: set[str], *flags: str) -> str:
        with tempfile.TemporaryDirectory() as work:
            command = [str(self.helm), "template", addon.name, str(chart), f"--namespace={addon.namespace}", *flags]
            command += [f"--kube-version={self.version}", "--skip-tests", "--include-crds"]
            for number, text in enumerate(self._values(addon)):
                Path(work, f"{number}.yaml").write_text(self._substituted(text), encoding="utf-8")
                command.append(f"--values={work}/{number}.yaml")
            command += [f"--api-versions={api}" for api in sorted(apis)]
            return asyncio.run(run(*command, timeout=charts.TIMEOUT_S)).stdout

    def _chart(self, addon: Addon, chart: Chart, needs: AddonArtifacts) -> Path:
        if chart.path:
            path = self.config.directory / chart.path
            for name in asyncio.run(charts.add_dependencies(self.helm, path, self.mirrors)):
                self.note(f"saved the dependency {name} in {path / 'charts'}; keep it with cluster.yaml")
            return path
        name = chart.artifact_name
        if name not in needs.charts:
            self.note(f"downloading the chart {chart.name} {chart.version} from {chart.repository}")
            needs.charts[name] = self.bundle / "charts" / f"{name}.tgz"
            asyncio.run(charts.pull(self.helm, chart, needs.charts[name], self.mirrors))
        needs.add_user(name, addon)
        return needs.charts[name]

    def _values(self, addon: Addon) -> Iterator[str]:
        yield document.encode(addon.base_values).decode()
        for path in (self.config.directory / name for name in addon.values_files):
            try:
                yield path.read_text(encoding="utf-8")
            except (OSError, UnicodeDecodeError) as error:
                raise InvalidInput(f"cannot read {path}: {error}", "check the path in valuesFiles") from error
        yield document.encode(addon.values).decode()

    def _substituted(self, text: str) -> str:
        """Fill in the placeholders. The API's address may be unknown here, and does not affect the images."""
        subnets = self.config.cluster.pod_subnets
        return substitute(text, {API_HOST: "192.0.2.1", API_PORT: "6443", POD_SUBNET: subnets[0]})


@contextlib.contextmanager
def _collecting(addon: Addon) -> Iterator[None]:
    try:
        yield
    except KubefortError as error:
        raise InvalidInput(f"cannot collect the add-on {addon.name}: {error.message}", error.hint) from error


def _defined(text: str) -> list[str]:
    """Return the APIs that the CRDs and APIServices in a YAML stream define."""
    found: list[str] = []
    for each in re.split(r"(?m)^---.*$", text):
        if "CustomResourceDefinition" in each or "APIService" in each:
            with contextlib.suppress(InvalidInput):  # comments, or part of an object
                found += [api for item in manifests.objects(each, "") for api in api_versions_of(item)]
    return found
