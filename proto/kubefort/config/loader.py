"""cluster.yaml: reading it with the place of every mistake, and its defaults.

What its values must mean is in kubefort.config.validation, which the coordinator uses as well.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

import msgspec

from kubefort.config import schema_check, strict_yaml
from kubefort.config.validation import Problem, validate
from kubefort.errors import InvalidInput
from kubefort.model import document
from kubefort.model.cluster import Cluster, HostEntry

__all__ = [
    "ClusterFile",
    "Named",
    "Problem",
    "explicit_settings",
    "load",
    "parse",
    "problems",
    "read",
    "schema",
    "validate",
]

Named = Mapping[str, Any]

HINT = "see docs/reference/cluster-yaml.md, or `kfctl config print-defaults` for a complete example"


class ClusterFile(Cluster, frozen=True, kw_only=True):
    """cluster.yaml: a cluster and the hosts that shall be its members.

    Without hosts, every host with a token may join. An empty kubernetesVersion means the newest bundle at hand.
    """

    api_version: Literal["kubefort.dev/v1"]
    kind: Literal["Cluster"]
    kubernetes_version: str = ""
    hosts: tuple[HostEntry, ...] = ()

    def cluster(self, kubernetes_version: str = "") -> Cluster:
        """The cluster's settings alone, with `kubernetes_version` where the file names none."""
        values = {name: getattr(self, name) for name in Cluster.__struct_fields__}
        values["kubernetes_version"] = self.kubernetes_version or kubernetes_version
        return Cluster(**values)


def _placed(source: strict_yaml.Source, problem: Problem, name: str) -> str:
    place = source.keys.get(problem.path) if problem.at_key else source.position(problem.path)
    where = f"{name}:{place.line}:{place.column}" if place else name
    return f"{where}: {problem}"


def problems(
    content: bytes | str, name: str, living: Cluster | None = None
) -> tuple[ClusterFile | None, list[str], list[str]]:
    """Read cluster.yaml: (the file, or None where its form is wrong; errors; warnings), lines `name:line:column: ...`.

    With a `living` cluster, what the file does not name is as it is there, and it need not name all hosts. Raises
    InvalidInput where it is not YAML at all.
    """
    source = strict_yaml.parse(content, name)
    found = schema_check.problems(source.data, ClusterFile)
    file: ClusterFile | None = None
    if not found:
        try:
            file = msgspec.convert(source.data, ClusterFile)
        except msgspec.ValidationError as error:  # what the walk above does not know
            found = [Problem("", str(error))]
    if file is not None:
        found = validate(_laid_over(living, file, source.data) if living else file.cluster("v1.36.0"), file.hosts)
        found = [each for each in found if living is None or each.path != "hosts"]
    errors = [_placed(source, p, name) for p in found if p.severity == "error"]
    warnings = [_placed(source, p, name) for p in found if p.severity == "warning"]
    return file, errors, warnings


def _laid_over(living: Cluster, file: ClusterFile, said: Named) -> Cluster:
    named = [each.name for each in msgspec.structs.fields(Cluster) if each.encode_name in said]
    values = {name: getattr(file, name) or getattr(living, name) for name in named}
    return msgspec.structs.replace(living, **values | {"components": {**living.components, **file.components}})


def read(path: Path) -> bytes:
    """Return the content of cluster.yaml, at most one byte more than `parse` accepts. Raises InvalidInput."""
    try:
        with path.open("rb") as stream:
            return stream.read(strict_yaml.MAX_BYTES + 1)
    except OSError as error:
        raise InvalidInput(f"{path} cannot be read: {error.strerror}", "name an existing file") from error


def parse(content: bytes, name: str, living: Cluster | None = None) -> tuple[ClusterFile, list[str]]:
    """Validate cluster.yaml and return it with its warnings. Raises InvalidInput with all errors. See `problems`."""
    file, errors, warnings = problems(content, name, living)
    if file is None or errors:
        raise InvalidInput("\n".join(errors) or f"{name}: empty", HINT)
    return file, warnings


def load(path: Path) -> tuple[ClusterFile, list[str]]:
    """Read and validate the cluster.yaml of a new cluster. See `parse`."""
    return parse(read(path), str(path))


def explicit_settings(content: bytes, name: str) -> Named:
    """Return the settings that a valid cluster.yaml sets explicitly, without defaults."""
    data = strict_yaml.parse(content, name).data
    assert isinstance(data, dict)
    return data


def schema() -> bytes:
    """JSON Schema of cluster.yaml, pretty, as docs/reference/cluster.schema.json holds it."""
    described: dict[str, Any] = msgspec.json.schema(ClusterFile, schema_hook=lambda _: {"description": "any value"})
    described = {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "Kubefort cluster.yaml",
        **described,
    }
    return msgspec.json.format(document.encode(described), indent=2) + b"\n"
