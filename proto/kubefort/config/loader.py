"""Load cluster.yaml, apply its defaults, and report the position of every error.

The semantic checks are in kubefort.config.validation, which the coordinator also uses.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec

from kubefort.config import bgp, complete, fields, kubeadm_forms, partial, schema_check, spellings, strict_yaml
from kubefort.config.problem import ConfigProblem
from kubefort.config.s3 import recipient_errors
from kubefort.config.validation import is_name, validate
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import public_port, split_endpoint
from kubefort.model import document
from kubefort.model.network.policies import PolicyMode
from kubefort.model.settings.cluster import SETTINGS, Cluster, ComponentSettings, HostEntry
from kubefort.model.settings.defaults import CURRENT
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.named_addons import ENFORCER, KNOWN
from kubefort.model.settings.removed_flags import in_version
from kubefort.model.versions import is_version, minor_only, pinned
from kubefort.system import user_files

WrittenSettings = Mapping[str, Any]
"""The data of a cluster.yaml as it was written, without defaults. Its keys tell which settings the file sets."""

_PLACEHOLDER_VERSION = "v1.36.0"
"""The version with which a new cluster's file is validated if it names none."""

HINT = "run `kfctl config print-defaults` for an example that describes the settings"


class ClusterFile(Cluster, frozen=True, kw_only=True):
    """The cluster.yaml file: the cluster's settings and its expected hosts."""

    api_version: Literal["kubefort.dev/v1"]
    """Version of the file format."""
    kind: Literal["Cluster"]
    """Kind of the document."""
    complete: bool = False
    """Whether the file describes the whole cluster, as the output of `kfctl config view` does. If so, `kfctl apply`
    gives an [omitted setting](../tasks/change-settings.md#what-an-omitted-setting-means) its default. If not, the
    setting stays as it is, at any depth."""
    kubernetes_version: str = ""
    hosts: tuple[HostEntry, ...] = ()
    """Hosts that `kfctl init` waits for. If empty, the cluster starts with one host, and others join with tokens.

    Example: [{name: cp1, role: control-plane, address: 10.0.0.1, taints: [{key: dedicated, effect: NoSchedule}]}]
    """
    encryption_at_rest: bool = True
    profiling: bool = False
    deny_external_ips: bool = msgspec.field(default=True, name="denyExternalIPs")
    network_policies: PolicyMode = "enforced"

    def cluster(self, kubernetes_version: str = "") -> Cluster:
        """Return only the cluster settings, using `kubernetes_version` if the file does not set one."""
        values = {name: getattr(self, name) for name in Cluster.__struct_fields__}
        values["kubernetes_version"] = self.kubernetes_version or kubernetes_version
        return Cluster(**values)


DEFAULTS = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
"""The settings of a new cluster whose file sets nothing."""


def with_position(source: strict_yaml.ParsedYaml, problem: ConfigProblem, name: str) -> str:
    """Return the problem's message, starting with `name:line:column: `."""
    position = source.keys.get(problem.path) if problem.at_key else source.position(problem.path)
    location = f"{name}:{position.line}:{position.column}" if position else name
    return f"{location}: {problem}"


class CheckedFile(NamedTuple):
    """The result of `problems`. `file` is None if the content does not match the schema."""

    file: ClusterFile | None
    errors: list[str]
    warnings: list[str]


class Running(NamedTuple):
    """The cluster to which a file is applied. For `defaults_version`, see kubefort.model.settings.defaults."""

    cluster: Cluster
    hosts: Sequence[HostEntry] = ()
    defaults_version: int = CURRENT


class ResolvedFile(NamedTuple):
    """A valid cluster.yaml whose omissions have been resolved against a running cluster.

    Attributes:
        file: The settings. Those that are not in `written` have their defaults, which mean nothing.
        written: The file's data, with what it omits and keeps. Its keys tell which settings the file sets.
        kept: The settings that stay, although the file would remove them.
    """

    file: ClusterFile
    written: WrittenSettings
    kept: list[complete.KeptSetting]
    warnings: list[str]


def problems(content: bytes | str, name: str, current: Cluster | None = None) -> CheckedFile:
    """Check cluster.yaml. Each message starts with `name:line:column: `.

    If `current` (a running cluster) is given, the file need not list every host, and an omission means what
    kubefort.config.partial or kubefort.config.complete says. Raises InvalidInput if the content is not valid YAML.
    """
    checked, _, _ = _check(content, name, Running(current) if current else None)
    return checked


def resolve(content: bytes, name: str, running: Running) -> ResolvedFile:
    """Validate a cluster.yaml for a running cluster. Raises InvalidInput with all errors."""
    checked, written, kept = _check(content, name, running)
    return ResolvedFile(_require_valid(checked, name), written, kept, checked.warnings)


def _check(
    content: bytes | str, name: str, running: Running | None
) -> tuple[CheckedFile, WrittenSettings, list[complete.KeptSetting]]:
    current = running.cluster if running else None
    source = strict_yaml.parse(content, name)
    spellings.normalize(source, ClusterFile)
    # This also rewrites a version such as 1.36 in `source`. The result is None if there was none to rewrite.
    full_version = _resolve_minor_version(source, current)
    data = source.data
    file: ClusterFile | None = None
    kept: list[complete.KeptSetting] = []

    # Each stage runs only if the earlier ones reported nothing: rewrite kubeadm's forms in `source`, check keys and
    # types, convert to a ClusterFile, and validate what the settings mean.
    reported = kubeadm_forms.normalize(source)
    if running and isinstance(data, dict) and data.get("complete") is not True:
        # The flags that an upgrade has dropped are recorded only for a rollback.
        data = partial.merged(data, in_version(running.cluster), running.hosts)
    if not reported:
        reported = schema_check.problems(data, ClusterFile)
    if not reported:
        try:
            file = msgspec.convert(data, ClusterFile)
            if running:
                data, kept = _with_kept(data, running, is_complete=file.complete)
                file = msgspec.convert(data, ClusterFile)
        except msgspec.ValidationError as error:
            # schema_check does not detect every error.
            reported = [ConfigProblem("", str(error))]

    if file is not None:
        file = _with_encryption_default(file, data)
        file = _with_endpoint_port(file, data, current)
        file = _with_policy_default(file, data)
        # Validation needs a patch version, but the returned file leaves that choice to the caller.
        file_to_validate = msgspec.structs.replace(file, kubernetes_version=full_version or file.kubernetes_version)
        reported = _validate_settings(file_to_validate, data, current)
        # Drop the problems of values that only refer to a file stored on the coordinator, which checks the real value.
        references = set(_paths_of_references(msgspec.to_builtins(current))) - source.texts.keys()
        references.update(_paths_of_references(data))
        reported = [problem for problem in reported if problem.path not in references]

    errors = [with_position(source, problem, name) for problem in reported if problem.severity == "error"]
    warnings = [with_position(source, problem, name) for problem in reported if problem.severity == "warning"]
    return CheckedFile(file, errors, warnings), data, kept


def _paths_of_references(data: object, path: str = "") -> Iterator[str]:
    if isinstance(data, dict):
        for key, value in data.items():
            yield from _paths_of_references(value, strict_yaml.child(path, str(key)))
    elif isinstance(data, (list, tuple)):
        for index, item in enumerate(data):
            yield from _paths_of_references(item, strict_yaml.child(path, index))
    elif isinstance(data, str) and is_stored(data):
        yield path


def _with_encryption_default(file: ClusterFile, data: WrittenSettings) -> ClusterFile:
    """Turn encryptionAtRest off if the file omits it and sets the API server's encryption-provider-config instead."""
    configures_encryption = "encryption-provider-config" in file.component("kube-apiserver").extra_args
    if configures_encryption and "encryptionAtRest" not in data:
        return msgspec.structs.replace(file, encryption_at_rest=False)
    return file


def _with_endpoint_port(file: ClusterFile, data: WrittenSettings, current: Cluster | None) -> ClusterFile:
    """Give an endpoint that is only a name or an IPv4 address the port that it has now, or that the hosts serve on."""
    if not is_name(file.endpoint):
        return file
    port = public_port(overlay(current, file, data) if current else file)
    if current and current.endpoint.startswith(f"{file.endpoint}:"):
        _, port = split_endpoint(current.endpoint)
    return msgspec.structs.replace(file, endpoint=f"{file.endpoint}:{port}")


def _with_policy_default(file: ClusterFile, data: WrittenSettings) -> ClusterFile:
    """Install no enforcer if the file omits networkPolicies, and has another pod network or the add-on."""
    has_addon = any(addon.name == ENFORCER for addon in file.addons)
    if (file.pod_network != "routed" or has_addon) and "networkPolicies" not in data:
        return msgspec.structs.replace(file, network_policies="unmanaged")
    return file


def _validate_settings(file: ClusterFile, data: WrittenSettings, current: Cluster | None) -> list[ConfigProblem]:
    """Return the problems of the cluster that would result from the file: a new one, or `current` after the change."""
    if current:
        # The file need not list every host, so problems of the list as a whole do not count.
        reported = validate(overlay(current, file, data), file.hosts)
        reported += recipient_errors(overlay(current, file, data), current)
        return [problem for problem in reported if problem.path != "hosts"]

    reported = validate(file.cluster(_PLACEHOLDER_VERSION), file.hosts)
    reported += recipient_errors(file, None)
    # The file of a new cluster has all labels of the hosts, so their BGP peers can be checked too.
    for problem in bgp.problems(file, file.hosts):
        if problem not in reported:
            reported.append(problem)
    return reported


def _resolve_minor_version(source: strict_yaml.ParsedYaml, current: Cluster | None) -> str | None:
    """Rewrite a kubernetesVersion without a patch or a "v" in `source`, and return a version to validate with.

    If the cluster runs any patch of that minor version, the value becomes the running version, so that the same file
    never starts a second upgrade. Otherwise it gets the form v1.36, and the caller chooses the patch. Returns None if
    the file has a full version, an invalid one or none.
    """
    key = "kubernetesVersion"
    written = source.data.get(key) if isinstance(source.data, dict) else None
    if not isinstance(written, str):
        return None
    if is_version(written):
        source.data[key] = "v" + written.removeprefix("v")
    try:
        minor = minor_only(written)
        if not minor:
            return None
        version = f"v1.{minor}"
        if current and current.kubernetes_version.startswith(f"{version}."):
            version = current.kubernetes_version
        source.data[key] = version
        return pinned(version)
    except InvalidInput:
        # `validate` reports it.
        return None


def _with_kept(
    data: document.Object, running: Running, *, is_complete: bool
) -> tuple[document.Object, list[complete.KeptSetting]]:
    """Return a file with the current values of the settings that it may not drop, and those settings."""
    if is_complete:
        return complete.with_kept(data, running.cluster, DEFAULTS, running.defaults_version)
    return partial.with_kept(data, in_version(running.cluster))


def overlay[C: Cluster](current: C, file: ClusterFile, explicit: WrittenSettings) -> C:
    """Return the running cluster with the settings that the file sets. A complete file sets all."""
    if file.complete:
        explicit = complete.all_keys(explicit, current)

    changes = {}
    for name, value in _written_fields(file, Cluster, explicit).items():
        # An empty value of an immutable setting keeps the current one.
        if value or SETTINGS[name].change != "never":
            changes[name] = value
    changes["kubernetes_version"] = file.kubernetes_version or current.kubernetes_version

    # A component keeps the fields that the file does not set.
    components = dict(current.components)
    for name, keys in (explicit.get("components") or {}).items():
        component_changes = _written_fields(file.component(name), ComponentSettings, keys)
        components[name] = msgspec.structs.replace(current.component(name), **component_changes)
    changes["components"] = components
    return msgspec.structs.replace(current, **changes)


def _written_fields(settings: msgspec.Struct, kind: type[msgspec.Struct], written: WrittenSettings) -> dict[str, Any]:
    """Return attribute name → value in `settings` for the fields of `kind` whose keys are in `written`."""
    return {
        field.name: getattr(settings, field.name)
        for field in msgspec.structs.fields(kind)
        if field.encode_name in written
    }


def read(path: Path) -> bytes:
    """Return the content of cluster.yaml. Raises InvalidInput."""
    return user_files.read_bytes(path, strict_yaml.MAX_BYTES)


def parse(content: bytes, name: str, current: Cluster | None = None) -> tuple[ClusterFile, list[str]]:
    """Validate cluster.yaml and return it with its warnings. Raises InvalidInput with all errors. See `problems`."""
    checked = problems(content, name, current)
    return _require_valid(checked, name), checked.warnings


def _require_valid(checked: CheckedFile, name: str) -> ClusterFile:
    if checked.file is None or checked.errors:
        raise InvalidInput("\n".join(checked.errors) or f"{name}: file is empty", HINT)
    return checked.file


def load(path: Path) -> tuple[ClusterFile, list[str]]:
    """Read and validate the cluster.yaml of a new cluster. See `parse`."""
    return parse(read(path), str(path))


def explicit_settings(content: bytes, name: str) -> WrittenSettings:
    """Return what a cluster.yaml sets explicitly, without defaults. It is empty if the file is no mapping."""
    source = strict_yaml.parse(content, name)
    spellings.normalize(source, ClusterFile)
    kubeadm_forms.normalize(source)
    return source.data if isinstance(source.data, dict) else {}


def schema() -> bytes:
    """Return the formatted JSON Schema of cluster.yaml, as stored in docs/reference/cluster.schema.json."""
    generated: dict[str, Any] = msgspec.json.schema(ClusterFile, schema_hook=lambda _: {"description": "any value"})
    definitions = generated["$defs"]

    # Add the alternative forms that kubeadm_forms.normalize accepts.
    definitions["ComponentSettings"]["properties"] |= kubeadm_forms.schemas()
    for owner in ("ClusterFile", "NodePool"):
        definitions[owner]["properties"]["sysctls"] |= kubeadm_forms.sysctls_schema()
    addons = definitions["ClusterFile"]["properties"]["addons"]
    addons["items"] = {"anyOf": [addons["items"], {"enum": list(KNOWN)}]}

    for _, kind in fields.objects(fields.type_of(ClusterFile)):
        properties = definitions[kind.cls.__name__]["properties"]
        for field in fields.declared(kind.cls):
            properties[field.key]["description"] = field.plain_description

    header = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "Kubefort cluster.yaml"}
    return msgspec.json.format(document.encode(header | generated), indent=2) + b"\n"
