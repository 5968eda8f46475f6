"""Read the kubelet and kube-proxy settings of a kubeadm cluster and of its hosts. No I/O."""

from __future__ import annotations

import functools
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import yaml

from kubefort.errors import InvalidInput
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.documents import combined, merged, patch_between
from kubefort.model.hosts.status import KubeletFiles
from kubefort.model.settings.cluster import FlagValue, HostKubelet, flag_values

HOST_CHECKS = ("DuplicateManifest", "KubeletUnit", "NotInForce", "KubeletServer", "ServedCertificate", "HostSetting")
"""The preflight checks that find what an adoption would lose on a host."""
ADDONS_CHECK = "AddonEdits"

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
    skipped = ("apiVersion", "kind", "containerRuntimeEndpoint", "logging")
    found = {key: value for key, value in document.items() if key not in skipped and value not in (None, "0s")}
    found = {key: value for key, value in found.items() if value != {} or key.startswith("eviction")}
    for section in ("authentication", "authorization"):
        found |= {section: _without_zero_durations(found[section])} if section in found else {}
    if logging := _without_zeros(document.get("logging") or {}):
        found["logging"] = logging
    if not found.keys() & kubelet.RESERVATIONS:
        found["systemReserved"] = {}
    return {"cgroupDriver": "cgroupfs", "shutdownGracePeriod": "0s", "podPidsLimit": -1, **found}


def proxy_fields(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a KubeProxyConfiguration that are set, except those that Kubefort must set."""
    found = _without_zeros({**document, "apiVersion": "", "kind": "", "hostnameOverride": ""}, _PROXY_POINTERS)
    connection = {key: value for key, value in found.pop("clientConnection", {}).items() if key != "kubeconfig"}
    return {**found, **({"clientConnection": connection} if connection else {})}


def _without_zero_durations(section: Any) -> Any:
    if not isinstance(section, Mapping):
        return section
    inner = {key: _without_zero_durations(value) for key, value in section.items()}
    return {key: value for key, value in inner.items() if value not in ("0s", {})}


def _without_zeros(document: Mapping[str, Any], kept: tuple[str, ...] = ()) -> dict[str, Any]:
    found = {}
    for key, value in document.items():
        if isinstance(value, Mapping) and key != "featureGates":
            value = _without_zeros(value, kept)
        if (value and value not in ("0", "0s")) or (key in kept and value is not None):
            found[key] = value
    return found


def host_kubelet(common: Mapping[str, Any], files: KubeletFiles, address: str) -> HostKubelet:
    """Return how a host's running kubelet differs from the cluster's, whose `kubelet_fields` are `common`.

    Raises InvalidInput if the settings cannot be parsed or kept, as if the kubelet keeps its data in another directory.
    """
    try:
        document, *drop_ins = (yaml.safe_load(text) for text in (files.config, *files.drop_ins))
        flags, lasting = flags_in(shlex.split(files.flags)), flags_in(shlex.split(files.lasting))
    except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"cannot parse the kubelet's configuration or flags: {error}") from error
    for flag, usual in _DIRECTORIES.items():
        for found in (each for given in (flags, lasting) for each in flag_values(given.get(flag))[-1:]):
            if os.path.normpath(found) != usual:
                raise InvalidInput(f"the kubelet has --{flag}={found} (expected {usual})")
    documents = (document, *filter(None, drop_ins))
    if not all(isinstance(each, dict) and all(isinstance(key, str) for key in each) for each in documents):
        raise InvalidInput("the kubelet is not running, or its --config or --config-dir has no KubeletConfiguration")
    running = {"resolvConf": "/etc/resolv.conf", **kubelet_fields(functools.reduce(merged, documents))}
    # The lasting flags and --config-dir stay in force by themselves. Fields are copied so that Kubefort follows them.
    followed = kubelet.fields_of({flag: value for flag, value in lasting.items() if flag not in _KUBEFORTS_FLAGS})
    return HostKubelet(combined(patch_between(common, running), followed), dict(_own_flags(flags, lasting, address)))


def _own_flags(
    flags: Mapping[str, FlagValue], lasting: Mapping[str, FlagValue], address: str
) -> Iterator[tuple[str, FlagValue]]:
    """Yield the flags that the kubelet keeps only if Kubefort sets them."""
    for flag, value in flags.items():
        own = tuple(each for each in flag_values(value) if each not in flag_values(lasting.get(flag)))
        is_overridden = flag in lasting and flag in kubelet.FLAG_FIELDS
        if (
            not own
            or is_overridden
            or flag in (*_KUBEFORTS_FLAGS, *_DIRECTORIES)
            or (flag, value) == ("node-ip", address)
        ):
            continue
        if any(re.search(r"""[\s"'\\]""", each) for each in own):
            raise InvalidInput(f"cannot keep the kubelet's --{flag}: its value has a space, a quote or a backslash")
        yield flag, own[0] if len(own) == 1 else own


def flags_in(words: Sequence[str]) -> dict[str, FlagValue]:
    """Parse the forms --flag=value, --flag value and --flag."""
    found: dict[str, list[str]] = {}
    for word, following in zip(words, (*words[1:], "-"), strict=False):
        if word.startswith("-"):
            name, equals, given = word.lstrip("-").partition("=")
            bare = "true" if following.startswith("-") else following
            found.setdefault(name.replace("_", "-"), []).append(given if equals else bare)
    return {name: values[0] if len(values) == 1 else tuple(values) for name, values in found.items()}


def other_server(kubeconfig: str, expected: str) -> str:
    """Describe how a kubeconfig reaches the API, if not directly at `expected`. Return "" if it is unreadable."""
    try:
        document = yaml.safe_load(kubeconfig)
        contexts = {each["name"]: each["context"]["cluster"] for each in document.get("contexts") or ()}
        clusters = {each["name"]: each["cluster"] for each in document["clusters"]}
        cluster = clusters.get(contexts.get(document.get("current-context"))) or document["clusters"][0]["cluster"]
        found, wanted = urlsplit(cluster["server"]), urlsplit(expected)
        if (found.hostname, found.port or 443, found.path.rstrip("/")) != (wanted.hostname, wanted.port, ""):
            return f"the server {found.scheme}://{found.netloc.rpartition('@')[2]}{found.path}"
        return " and ".join(key for key in ("proxy-url", "tls-server-name") if cluster.get(key))
    except (yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError, RecursionError):
        return ""
