"""Validate `addons`."""

import re
from collections.abc import Iterator, Sequence

from kubefort.config.problem import ConfigProblem
from kubefort.model.settings.addons import Addon, Chart
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.named_addons import ENFORCER, KNOWN, NamedAddon, definition_of

MAX_ADDONS = 100
_MAX_NAME_LENGTH = 53
"""Helm's limit for the name of a release."""
_MAX_NAMESPACE_LENGTH = 63
_LABEL = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_VERSION = r"v?[0-9]+\.[0-9]+\.[0-9]+([-+][-+.0-9A-Za-z]{1,40})?"


def problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield the problems of the add-ons, with cluster.yaml paths."""
    if len(cluster.addons) > MAX_ADDONS:
        yield ConfigProblem("addons", f"expected at most {MAX_ADDONS} add-ons, found {len(cluster.addons)}")
    earlier_names: set[str] = set()
    for index, addon in enumerate(cluster.addons):
        path = f"addons[{index}]"
        yield from _label_problems(f"{path}.name", addon.name, _MAX_NAME_LENGTH)
        yield from _label_problems(f"{path}.namespace", addon.namespace, _MAX_NAMESPACE_LENGTH)
        yield from _source_problems(path, addon)
        yield from _local_path_problems(f"{path}.manifests", addon.manifests)
        yield from _local_path_problems(f"{path}.valuesFiles", addon.values_files)
        if not 1 <= addon.timeout_seconds <= 3600:
            yield ConfigProblem(f"{path}.timeoutSeconds", f"{addon.timeout_seconds} must be between 1 and 3600")
        if addon.name in earlier_names:
            yield ConfigProblem(f"{path}.name", f"another add-on has the name {addon.name}")
        earlier_names.add(addon.name)
        if addon.name == ENFORCER and cluster.network_policies == "enforced":
            message = (
                f"{ENFORCER} and `networkPolicies: enforced` would be two enforcers; "
                "to switch from one to the other, first apply a file that has neither"
            )
            yield ConfigProblem(f"{path}.name", message)


def _label_problems(path: str, text: str, limit: int) -> Iterator[ConfigProblem]:
    if len(text) > limit or not re.fullmatch(_LABEL, text):
        yield ConfigProblem(path, f'expected at most {limit} lower-case letters, digits and "-", found {text!r}')


def _local_path_problems(path: str, files: Sequence[str]) -> Iterator[ConfigProblem]:
    for index, file in enumerate(files):
        if not file or "://" in file:
            yield ConfigProblem(
                f"{path}[{index}]", "expected a local path; download the file and keep it with cluster.yaml"
            )


def _source_problems(path: str, addon: Addon) -> Iterator[ConfigProblem]:
    """Check that an add-on has one source (a known name, manifests or a chart), and only the fields that suit it."""
    definition = definition_of(addon)
    if definition:
        yield from _version_problems(path, addon, definition)
    elif not addon.manifests and addon.chart is None:
        message = f"unknown add-on {addon.name!r}: expected one of {', '.join(KNOWN)}; or set manifests or chart"
        yield ConfigProblem(path, message)
    elif addon.manifests and addon.chart:
        yield ConfigProblem(path, "set either manifests or chart")
    elif addon.version or addon.sha256:
        message = "version and sha256 are for an add-on without manifests or chart; for a chart, set chart.version"
        yield ConfigProblem(path, message)

    is_known_chart = definition is not None and definition.chart is not None
    if addon.chart is not None:
        yield from _chart_problems(f"{path}.chart", addon.chart)
    elif (addon.values or addon.values_files) and not is_known_chart:
        yield ConfigProblem(path, "values and valuesFiles require a chart")


def _version_problems(path: str, addon: Addon, definition: NamedAddon) -> Iterator[ConfigProblem]:
    """Check `version` and `sha256` of an add-on that has only a name. `definition` is what that name stands for."""
    if addon.version and not re.fullmatch(_VERSION, addon.version):
        message = f"expected an exact version such as {definition.version}, found {addon.version!r}"
        yield ConfigProblem(f"{path}.version", message)

    # A named add-on is a chart or a manifest at a URL. Kubefort knows the manifest's checksum only for the version that
    # it pins, so any other version needs `sha256`.
    overrides_version = addon.version.removeprefix("v") not in ("", definition.version.removeprefix("v"))
    has_valid_checksum = re.fullmatch("[0-9a-f]{64}", addon.sha256) is not None
    if definition.chart and addon.sha256:
        yield ConfigProblem(f"{path}.sha256", f"{addon.name} is a chart, which has only a version")
    elif definition.url and (overrides_version or addon.sha256) and not has_valid_checksum:
        version = (addon.version or definition.version).removeprefix("v")
        url = definition.url.format(f"v{version}")
        yield ConfigProblem(f"{path}.sha256", f"expected the SHA-256 of {url}, found {addon.sha256!r}")


def _chart_problems(path: str, chart: Chart) -> Iterator[ConfigProblem]:
    """Check that a chart is either a local path, or a repository with a name and an exact version."""
    has_exactly_one_source = bool(chart.path) != bool(chart.repository)
    if not has_exactly_one_source:
        yield ConfigProblem(path, "set either path, or repository, name and version")
    elif "://" in chart.path:
        message = "expected a local directory or .tgz file; for a URL, set repository, name and version"
        yield ConfigProblem(f"{path}.path", message)
    elif chart.path and (chart.name or chart.version):
        yield ConfigProblem(path, "name and version require a repository")
    elif chart.repository:
        if not re.fullmatch(r"(https?|oci)://[-\w.:\[\]]+(/[-\w.~%+]+)*/?", chart.repository, re.ASCII):
            yield ConfigProblem(f"{path}.repository", "expected an https://, http:// or oci:// URL without credentials")
        if not re.fullmatch(r"[A-Za-z0-9][-\w.]{0,62}", chart.name, re.ASCII):
            yield ConfigProblem(f"{path}.name", f"expected the chart's name in the repository, found {chart.name!r}")
        if not re.fullmatch(_VERSION, chart.version):
            yield ConfigProblem(f"{path}.version", f"expected an exact version such as 1.2.3, found {chart.version!r}")
