"""Work out which charts and images the add-ons in cluster.yaml need, and download the charts."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.config import charts, loader, manifests
from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.addons import API_HOST, API_PORT, POD_SUBNET, Addon, Chart, substitute
from kubefort.model.cluster import Cluster
from kubefort.model.versions import Version
from kubefort.system.process import run

from kfctl.bundle import pod_images
from kfctl.bundle.pod_images import Use
from kfctl.bundle.registry import Reference


@dataclass(frozen=True)
class Config:
    """A cluster.yaml, and the directory at which its relative paths start."""

    cluster: Cluster
    directory: Path

    @classmethod
    def load(cls, path: Path) -> Config:
        """Read and validate cluster.yaml. Raises InvalidInput."""
        return cls(loader.load(path)[0], path.absolute().parent)

    @property
    def has_charts(self) -> bool:
        return any(each.chart for each in self.cluster.addons)

    @property
    def repositories(self) -> tuple[str, ...]:
        found = (each.chart.repository for each in self.cluster.addons if each.chart)
        return tuple(dict.fromkeys(filter(None, found)))


@dataclass
class Needs:
    """Chart archives by artifact name, images, and for each such name or reference the add-ons that use it."""

    charts: dict[str, Path] = field(default_factory=dict)
    images: list[Reference] = field(default_factory=list)
    users: dict[str, tuple[str, ...]] = field(default_factory=dict)

    def add_user(self, key: str, addon: Addon) -> None:
        self.users[key] = tuple(dict.fromkeys((*self.users.get(key, ()), addon.name)))


@dataclass(frozen=True)
class Collector:
    """Renders the add-ons for a Kubernetes `version`, and saves their charts in the directory `bundle`."""

    config: Config
    version: Version
    helm: Path
    bundle: Path
    mirrors: Mapping[str, str]
    note: Callable[[str], None]

    def collect(self, present: Mapping[str, Path]) -> Needs:
        """Return what the add-ons need. Charts that are `present` are not downloaded again. Raises KubefortError."""
        needs = Needs(dict(present))
        for addon in self.config.cluster.all_addons:
            try:
                uses = [each for text in self._texts(addon, needs) for each in pod_images.find(text)]
                listed = [pod_images.use_of(each) for each in addon.images]
            except KubefortError as error:
                raise InvalidInput(f"cannot collect the add-on {addon.name}: {error.message}", error.hint) from error
            for use in dict.fromkeys((*uses, *listed)):
                self._add(addon, use, needs)
        return needs

    def _add(self, addon: Addon, use: Use, needs: Needs) -> None:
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

    def _texts(self, addon: Addon, needs: Needs) -> Iterator[str]:
        """Yield the YAML of everything that the add-on creates."""
        if addon.chart is None:
            for name in addon.manifests:
                for path in manifests.files(self.config.directory / name):
                    yield self._substituted(manifests.read(path))
            return
        chart = self._chart(addon, addon.chart, needs)
        with tempfile.TemporaryDirectory() as work:
            command = [str(self.helm), "template", addon.name, str(chart), f"--namespace={addon.namespace}"]
            command += [f"--kube-version={self.version}", "--skip-tests", "--include-crds"]
            for number, text in enumerate(self._values(addon)):
                Path(work, f"{number}.yaml").write_text(self._substituted(text))
                command.append(f"--values={work}/{number}.yaml")
            yield asyncio.run(run(*command, timeout=charts.TIMEOUT_S)).stdout
            # Some charts refuse to render an upgrade unless they can read their secrets from a cluster.
            upgrade = asyncio.run(run(*command, "--is-upgrade", timeout=charts.TIMEOUT_S, check=False))
            if upgrade.code:
                self.note(f"warning: add-on {addon.name}: cannot render an upgrade; list its extra images in `images`")
            yield "" if upgrade.code else upgrade.stdout

    def _chart(self, addon: Addon, chart: Chart, needs: Needs) -> Path:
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
        for path in (self.config.directory / name for name in addon.values_files):
            try:
                yield path.read_text(encoding="utf-8")
            except (OSError, UnicodeDecodeError) as error:
                raise InvalidInput(f"cannot read {path}: {error}", "check the path in valuesFiles") from error
        yield json.dumps(addon.values)

    def _substituted(self, text: str) -> str:
        """Fill in the placeholders. The API's address may be unknown here, and does not affect the images."""
        subnets = self.config.cluster.pod_subnets
        return substitute(text, {API_HOST: "192.0.2.1", API_PORT: "6443", POD_SUBNET: subnets[0]})
