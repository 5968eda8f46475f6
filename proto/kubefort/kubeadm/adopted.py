"""Read the kubelet and kube-proxy settings of a kubeadm cluster and of its hosts. No I/O."""

import functools
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import yaml

from kubefort.errors import InvalidInput
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.documents import combined, merged, patch_between
from kubefort.model.hosts.status import KubeletFiles
from kubefort.model.settings.cluster import FlagValue, HostKubelet, as_flag_value, flag_values

HOST_CHECKS = (
    "FormerCoordinator",
    "DuplicateManifest",
    "KubeletUnit",
    "NotInForce",
    "KubeletServer",
    "ServedCertificate",
    "HostSetting",
)
"""The preflight checks that find what an adoption would lose on a host."""
ADDONS_CHECK = "AddonEdits"

_SKIPPED_KUBELET_FIELDS = ("apiVersion", "kind", "containerRuntimeEndpoint", "logging")
_KUBELETS_DEFAULTS = {"cgroupDriver": "cgroupfs", "shutdownGracePeriod": "0s", "podPidsLimit": -1}
"""The kubelet's own defaults of the fields for which Kubefort has different ones."""

_DIRECTORIES = {"root-dir": "/var/lib/kubelet", "cert-dir": "/var/lib/kubelet/pki"}
_KUBEFORTS_FLAGS = (
    *("hostname-override", "container-runtime-endpoint", "pod-infra-container-image"),
    *("config", "kubeconfig", "bootstrap-kubeconfig"),
)
"""Flags whose values Kubefort derives from the host and the bundle."""

_PROXY_POINTERS = (
    *("maxPerCore", "min", "tcpCloseWaitTimeout", "tcpEstablishedTimeout"),
    *("masqueradeBit", "localhostNodePorts", "oomScoreAdj"),
)
"""The fields of KubeProxyConfiguration in which zero differs from unset. kubeadm writes a zero for all others."""


def kubelet_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a KubeletConfiguration without the placeholders that kubeadm writes for unset fields.

    They are durations of 0s and parts of `logging`. All other zeros were set on purpose. The fields for which Kubefort
    has another default than the kubelet get the kubelet's default, so that adoption changes nothing.
    """
    fields: dict[str, Any] = {}
    for key, value in document.items():
        # Empty eviction thresholds differ from omitted ones, which get the kubelet's defaults.
        is_empty_section = value == {} and not key.startswith("eviction")
        if key not in _SKIPPED_KUBELET_FIELDS and value not in (None, "0s") and not is_empty_section:
            fields[key] = value
    for section in ("authentication", "authorization"):
        if section in fields:
            fields[section] = _without_zero_durations(fields[section])
    if logging := _without_zeros(document.get("logging") or {}):
        fields["logging"] = logging
    if not any(field in fields for field in kubelet.RESERVATIONS):
        # An empty reservation keeps Kubefort from adding its default one.
        fields["systemReserved"] = {}
    return _KUBELETS_DEFAULTS | fields


def proxy_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a KubeProxyConfiguration that are set, except those that Kubefort must set."""
    fields = _without_zeros(document, _PROXY_POINTERS)
    for key in ("apiVersion", "kind", "hostnameOverride"):
        fields.pop(key, None)
    connection = fields.pop("clientConnection", {})
    connection.pop("kubeconfig", None)
    if connection:
        fields["clientConnection"] = connection
    return fields


def _without_zero_durations(section: Any) -> Any:
    if not isinstance(section, Mapping):
        return section
    inner = {key: _without_zero_durations(value) for key, value in section.items()}
    return {key: value for key, value in inner.items() if value not in ("0s", {})}


def _without_zeros(document: Mapping[str, Any], meaningful_zeros: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return a document without its zero, false and empty values, except in the keys `meaningful_zeros`."""
    result = {}
    for key, given in document.items():
        # A feature gate that is false was set on purpose.
        is_section = isinstance(given, Mapping) and key != "featureGates"
        value = _without_zeros(given, meaningful_zeros) if is_section else given
        is_zero = not value or value in ("0", "0s")
        if not is_zero or (key in meaningful_zeros and value is not None):
            result[key] = value
    return result


def host_kubelet(common: Mapping[str, Any], files: KubeletFiles, address: str) -> HostKubelet:
    """Return how a host's running kubelet differs from the cluster's, whose `kubelet_fields` are `common`.

    Raises InvalidInput if the settings cannot be parsed or kept, for example with another data directory.
    """
    try:
        config = yaml.safe_load(files.config)
        drop_ins = [yaml.safe_load(text) for text in files.drop_ins]
        flags = flags_in(shlex.split(files.flags))
        lasting_flags = flags_in(shlex.split(files.lasting))
    except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"cannot parse the kubelet's configuration or flags: {error}") from error
    _require_default_directories(flags, lasting_flags)
    running_fields = kubelet_fields(_merge_drop_ins(config, drop_ins))
    running = {"resolvConf": "/etc/resolv.conf", **running_fields}  # the kubelet's default for an omitted resolvConf

    # The lasting flags are those that stay in force by themselves after the adoption, as --config-dir does. Their
    # values are also copied into fields, so that Kubefort knows them.
    overriding_flags = {flag: value for flag, value in lasting_flags.items() if flag not in _KUBEFORTS_FLAGS}
    differences = patch_between(common, running)
    fields = combined(differences, kubelet.fields_of(overriding_flags))
    return HostKubelet(fields, _flags_to_carry_over(flags, lasting_flags, address))


def _require_default_directories(flags: Mapping[str, FlagValue], lasting_flags: Mapping[str, FlagValue]) -> None:
    """Raise InvalidInput if either set of flags moves the kubelet's data or certificates."""
    for flag, default in _DIRECTORIES.items():
        for given in (flags, lasting_flags):
            values = flag_values(given.get(flag))
            if values and os.path.normpath(values[-1]) != default:
                raise InvalidInput(f"the kubelet has --{flag}={values[-1]} (expected {default})")


def _merge_drop_ins(config: Any, drop_ins: Sequence[Any]) -> dict[str, Any]:
    """Return the kubelet's configuration with its non-empty drop-ins applied in order. Raises InvalidInput."""
    documents = [config]
    documents += [drop_in for drop_in in drop_ins if drop_in]
    for document in documents:
        if not isinstance(document, dict) or not all(isinstance(key, str) for key in document):
            raise InvalidInput(
                "the kubelet is not running, or its --config or --config-dir has no KubeletConfiguration"
            )
    result: dict[str, Any] = functools.reduce(merged, documents)
    return result


def _flags_to_carry_over(
    flags: Mapping[str, FlagValue], lasting_flags: Mapping[str, FlagValue], address: str
) -> dict[str, FlagValue]:
    """Return the flags of the running kubelet that Kubefort must add to its unit, or the adoption would lose them.

    `lasting_flags` come from the owner's KUBELET_EXTRA_ARGS, and stay in force by themselves. They are left out,
    and so are the flags that Kubefort manages. `address` is the host's address. Raises InvalidInput.
    """
    carried: dict[str, FlagValue] = {}
    for flag, value in flags.items():
        is_default_node_ip = flag == "node-ip" and value == address
        if flag in _KUBEFORTS_FLAGS or flag in _DIRECTORIES or is_default_node_ip:
            continue
        if flag in lasting_flags and flag in kubelet.FLAG_FIELDS:
            # The lasting flag overrides this one.
            continue
        lasting_values = flag_values(lasting_flags.get(flag))
        values = tuple(text for text in flag_values(value) if text not in lasting_values)
        if any(re.search(r"""[\s"'\\]""", text) for text in values):
            raise InvalidInput(f"cannot keep the kubelet's --{flag}: its value has a space, a quote or a backslash")
        if values:
            carried[flag] = as_flag_value(values)
    return carried


def flags_in(words: Sequence[str]) -> dict[str, FlagValue]:
    """Parse the forms --flag=value, --flag value and --flag, which means true. A repeated flag gets a tuple."""
    values_by_flag: dict[str, list[str]] = {}
    for index, word in enumerate(words):
        if not word.startswith("-"):
            continue
        name, equals, value = word.lstrip("-").partition("=")
        if not equals:
            is_followed_by_value = index + 1 < len(words) and not words[index + 1].startswith("-")
            value = words[index + 1] if is_followed_by_value else "true"
        values_by_flag.setdefault(name.replace("_", "-"), []).append(value)
    return {flag: as_flag_value(values) for flag, values in values_by_flag.items()}


def other_server(kubeconfig: str, expected_url: str) -> str | None:
    """Describe how a kubeconfig deviates from a direct connection to `expected_url`.

    Returns None if it does not deviate, or cannot be parsed.
    """
    try:
        cluster = _current_cluster(yaml.safe_load(kubeconfig))
        server = urlsplit(cluster["server"])
        expected = urlsplit(expected_url)
        port = server.port or 443
        has_same_address = port == expected.port and server.hostname == expected.hostname
        if not has_same_address or server.path.rstrip("/"):
            host_without_credentials = server.netloc.rpartition("@")[2]
            return f"the server {server.scheme}://{host_without_credentials}{server.path}"
        redirections = [key for key in ("proxy-url", "tls-server-name") if cluster.get(key)]
    except yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError, RecursionError:
        return None
    return " and ".join(redirections) if redirections else None


def _current_cluster(kubeconfig: Any) -> Any:
    """Return the settings of the cluster of a kubeconfig's current context, or else of its first cluster."""
    cluster_names = {entry["name"]: entry["context"]["cluster"] for entry in kubeconfig.get("contexts") or ()}
    clusters = {entry["name"]: entry["cluster"] for entry in kubeconfig["clusters"]}
    current_name = cluster_names.get(kubeconfig.get("current-context"))
    return clusters.get(current_name) or kubeconfig["clusters"][0]["cluster"]
