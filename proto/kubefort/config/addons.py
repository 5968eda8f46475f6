"""Validate `addons`."""

from __future__ import annotations

import re
from collections.abc import Iterator

from kubefort.config.problem import ConfigProblem
from kubefort.model.settings.addons import Addon, Chart
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import KNOWN, Named, known

MAX_ADDONS = 100
_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_VERSION = r"v?[0-9]+\.[0-9]+\.[0-9]+([-+][-+.0-9A-Za-z]{1,40})?"


def problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield the problems of the add-ons, with cluster.yaml paths."""
    if len(cluster.addons) > MAX_ADDONS:
        yield ConfigProblem("addons", f"expected at most {MAX_ADDONS} add-ons, found {len(cluster.addons)}")
    names: list[str] = []
    for number, addon in enumerate(cluster.addons):
        yield from (ConfigProblem(f"addons[{number}]{path}", message) for path, message in _addon(addon))
        if addon.name in names:
            yield ConfigProblem(f"addons[{number}].name", f"another add-on has the name {addon.name}")
        names.append(addon.name)


def _addon(addon: Addon) -> Iterator[tuple[str, str]]:
    for path, text, limit in ((".name", addon.name, 53), (".namespace", addon.namespace, 63)):  # 53 is Helm's limit
        if len(text) > limit or not re.fullmatch(_LABEL, text):
            yield path, f'expected at most {limit} lower-case letters, digits and "-", found {text!r}'
    if named := known(addon):
        yield from _named(addon, named)
    elif not addon.manifests and addon.chart is None:
        yield "", f"unknown add-on {addon.name!r}: expected one of {', '.join(KNOWN)}; or set manifests or chart"
    elif addon.manifests and addon.chart:
        yield "", "set either manifests or chart"
    elif addon.version or addon.sha256:
        yield "", "version and sha256 are for an add-on without manifests or chart; for a chart, set chart.version"
    if addon.chart is not None:
        yield from ((f".chart{path}", message) for path, message in _chart(addon.chart))
    elif (addon.values or addon.values_files) and not (named and named.chart):
        yield "", "values and valuesFiles require a chart"
    for field, paths in (("manifests", addon.manifests), ("valuesFiles", addon.values_files)):
        for number, path in enumerate(paths):
            if not path or "://" in path:
                yield f".{field}[{number}]", "expected a local path; download the file and keep it with cluster.yaml"
    if not 1 <= addon.timeout_seconds <= 3600:
        yield ".timeoutSeconds", f"{addon.timeout_seconds} must be between 1 and 3600"


def _named(addon: Addon, named: Named) -> Iterator[tuple[str, str]]:
    if addon.version and not re.fullmatch(_VERSION, addon.version):
        yield ".version", f"expected an exact version such as {named.version}, found {addon.version!r}"
    is_other = addon.version.removeprefix("v") not in ("", named.version.removeprefix("v"))
    if named.chart and addon.sha256:
        yield ".sha256", f"{addon.name} is a chart, which has only a version"
    elif named.url and (is_other or addon.sha256) and not re.fullmatch("[0-9a-f]{64}", addon.sha256):
        url = named.url.format(f"v{(addon.version or named.version).removeprefix('v')}")
        yield ".sha256", f"expected the SHA-256 of {url}, found {addon.sha256!r}"


def _chart(chart: Chart) -> Iterator[tuple[str, str]]:
    if bool(chart.path) == bool(chart.repository):
        yield "", "set either path, or repository, name and version"
    elif "://" in chart.path:
        yield ".path", "expected a local directory or .tgz file; for a URL, set repository, name and version"
    elif chart.path and (chart.name or chart.version):
        yield "", "name and version require a repository"
    elif chart.repository:
        if not re.fullmatch(r"(https?|oci)://[-\w.:\[\]]+(/[-\w.~%+]+)*/?", chart.repository, re.ASCII):
            yield ".repository", "expected an https://, http:// or oci:// URL without credentials"
        if not re.fullmatch(r"[A-Za-z0-9][-\w.]{0,62}", chart.name, re.ASCII):
            yield ".name", f"expected the chart's name in the repository, found {chart.name!r}"
        if not re.fullmatch(_VERSION, chart.version):
            yield ".version", f"expected an exact version such as 1.2.3, found {chart.version!r}"
