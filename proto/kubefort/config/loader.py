"""Load cluster.yaml, apply its defaults, and report the position of every error.

The semantic checks are in kubefort.config.validation, which the coordinator also uses.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from kubefort.config import bgp, complete, fields, kubeadm_forms, schema_check, strict_yaml
from kubefort.config.problem import ConfigProblem
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostEntry
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.named_addons import KNOWN
from kubefort.model.versions import minor_only, pinned

Named = Mapping[str, Any]

HINT = "see docs/reference/cluster-yaml.md, or `kfctl config print-defaults` for a complete example"


class ClusterFile(Cluster, frozen=True, kw_only=True):
    """The cluster.yaml file: the cluster's settings and its expected hosts."""

    api_version: Literal["kubefort.dev/v1"]
    """Version of the file format."""
    kind: Literal["Cluster"]
    """Kind of the document."""
    complete: bool = False
    """Whether the file describes the whole cluster, as the output of `kfctl config view` does. If so, `kfctl apply`
    gives an [omitted setting](../tasks/change-settings.md#what-an-omitted-setting-means) its default. If not, the
    setting stays as it is."""
    kubernetes_version: str = ""
    hosts: tuple[HostEntry, ...] = ()
    """Hosts that `kfctl init` waits for. If empty, the cluster starts with one host, and others join with tokens.

    Example: [{name: cp1, role: control-plane, address: 10.0.0.1, taints: [{key: dedicated, effect: NoSchedule}]}]
    """
    encryption_at_rest: bool = True
    profiling: bool = False

    def cluster(self, kubernetes_version: str = "") -> Cluster:
        """Return only the cluster settings, using `kubernetes_version` if the file does not set one."""
        values = {name: getattr(self, name) for name in Cluster.__struct_fields__}
        values["kubernetes_version"] = self.kubernetes_version or kubernetes_version
        return Cluster(**values)


def with_position(source: strict_yaml.ParsedYaml, problem: ConfigProblem, name: str) -> str:
    """Return the problem's message, starting with `name:line:column: `."""
    place = source.keys.get(problem.path) if problem.at_key else source.position(problem.path)
    where = f"{name}:{place.line}:{place.column}" if place else name
    return f"{where}: {problem}"


def problems(
    content: bytes | str, name: str, current: Cluster | None = None
) -> tuple[ClusterFile | None, list[str], list[str]]:
    """Check cluster.yaml and return (file, errors, warnings). Each message starts with `name:line:column: `.

    The file is None if it does not match the schema. If `current` (a running cluster) is given, the file need not list
    every host, and omitted settings keep their current values, unless the file is complete (see `with_kept`). Raises
    InvalidInput if the content is not valid YAML.
    """
    source = strict_yaml.parse(content, name)
    stand_in = _read_minor_version(source, current)
    found = kubeadm_forms.normalize(source) or schema_check.problems(source.data, ClusterFile)
    file: ClusterFile | None = None
    data: Any = source.data
    if not found:
        try:
            file = msgspec.convert(data, ClusterFile)
            if current and file.complete:
                file = msgspec.convert(data := with_kept(data, current)[0], ClusterFile)
        except msgspec.ValidationError as error:  # an error that schema_check does not detect
            found = [ConfigProblem("", str(error))]
    if file is not None:
        own_encryption = "encryption-provider-config" in file.component("kube-apiserver").extra_args
        if own_encryption and "encryptionAtRest" not in data:
            file = msgspec.structs.replace(file, encryption_at_rest=False)
        checked = msgspec.structs.replace(file, kubernetes_version=stand_in or file.kubernetes_version)
        found = validate(overlay(current, checked, data) if current else checked.cluster("v1.36.0"), file.hosts)
        found = [each for each in found if current is None or each.path != "hosts"]
        if current is None:
            found += (problem for problem in bgp.problems(checked, file.hosts) if problem not in found)
        # A reference stands for a value that only the coordinator knows, and checks.
        found = [each for each in found if not is_stored(source.texts.get(each.path, ""))]
    errors = [with_position(source, p, name) for p in found if p.severity == "error"]
    warnings = [with_position(source, p, name) for p in found if p.severity == "warning"]
    return file, errors, warnings


def _read_minor_version(source: strict_yaml.ParsedYaml, current: Cluster | None) -> str:
    """If kubernetesVersion has no patch, rewrite it, and return a full version to validate the settings with.

    A cluster that runs any patch of that minor version matches the file, so that the same file never starts a second
    upgrade. Otherwise the value gets the form v1.36, and the caller chooses the patch.
    """
    key = "kubernetesVersion"
    if not isinstance(source.data, dict) or not isinstance(given := source.data.get(key), (str, float)):
        return ""
    with contextlib.suppress(InvalidInput):  # `validate` reports it
        if minor := minor_only(given if isinstance(given, str) else source.texts[key]):  # as a number, 1.30 is 1.3
            runs = current.kubernetes_version if current else ""
            version = source.data[key] = runs if runs.startswith(f"v1.{minor}.") else f"v1.{minor}"
            return pinned(version)
    return ""


def with_kept(data: Named, current: Cluster) -> tuple[Named, list[tuple[str, str]]]:
    """Return a complete file with the current values of what it may not omit, and their paths with the reasons."""
    return complete.with_kept({**data}, current, ClusterFile(api_version="kubefort.dev/v1", kind="Cluster"))


def overlay(current: Cluster, file: ClusterFile, explicit: Named) -> Cluster:
    """Return the running cluster with the settings that the file sets. A complete file sets all."""
    explicit = complete.everything(explicit, current) if file.complete else explicit
    given = {
        field.name: getattr(file, field.name)
        for field in msgspec.structs.fields(Cluster)
        if field.encode_name in explicit
    }
    values = {name: value for name, value in given.items() if value or SETTINGS[name].change != "never"}
    values["kubernetes_version"] = file.kubernetes_version or current.kubernetes_version
    components = dict(current.components)
    for name, keys in (explicit.get("components") or {}).items():
        own = (field.name for field in msgspec.structs.fields(ComponentSettings) if field.encode_name in keys)
        changed = {field: getattr(file.component(name), field) for field in own}
        components[name] = msgspec.structs.replace(current.component(name), **changed)
    return msgspec.structs.replace(current, **values | {"components": components})


def read(path: Path) -> bytes:
    """Return the content of cluster.yaml, at most one byte more than `parse` accepts. Raises InvalidInput."""
    try:
        with path.open("rb") as stream:
            return stream.read(strict_yaml.MAX_BYTES + 1)
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}", "check the path and its permissions") from error


def parse(content: bytes, name: str, current: Cluster | None = None) -> tuple[ClusterFile, list[str]]:
    """Validate cluster.yaml and return it with its warnings. Raises InvalidInput with all errors. See `problems`."""
    file, errors, warnings = problems(content, name, current)
    if file is None or errors:
        raise InvalidInput("\n".join(errors) or f"{name}: file is empty", HINT)
    return file, warnings


def load(path: Path) -> tuple[ClusterFile, list[str]]:
    """Read and validate the cluster.yaml of a new cluster. See `parse`."""
    return parse(read(path), str(path))


def explicit_settings(content: bytes, name: str) -> Named:
    """Return the settings that a valid cluster.yaml sets explicitly, without defaults."""
    source = strict_yaml.parse(content, name)
    kubeadm_forms.normalize(source)
    assert isinstance(source.data, dict)
    return source.data


def schema() -> bytes:
    """Return the formatted JSON Schema of cluster.yaml, as stored in docs/reference/cluster.schema.json."""
    described: dict[str, Any] = msgspec.json.schema(ClusterFile, schema_hook=lambda _: {"description": "any value"})
    described["$defs"]["ComponentSettings"]["properties"] |= kubeadm_forms.schemas()
    addons = described["$defs"]["ClusterFile"]["properties"]["addons"]
    addons["items"] = {"anyOf": [addons["items"], {"enum": list(KNOWN)}]}
    for _, kind in fields.objects(msgspec.inspect.type_info(ClusterFile)):
        for field in fields.declared(kind.cls):
            described["$defs"][kind.cls.__name__]["properties"][field.key]["description"] = field.plain_description
    described = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Kubefort cluster.yaml",
        **described,
    }
    return msgspec.json.format(document.encode(described), indent=2) + b"\n"
