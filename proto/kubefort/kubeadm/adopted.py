"""Read the kubelet and kube-proxy settings of a kubeadm cluster and of its hosts. No I/O."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from typing import Any

import yaml

from kubefort.errors import InvalidInput
from kubefort.kubeadm import kubelet
from kubefort.kubeadm.documents import combined, patch_between
from kubefort.model.cluster import FlagValue, HostKubelet, flag_values
from kubefort.model.status import KubeletFiles

_KUBEFORTS_FLAGS = (
    *("hostname-override", "container-runtime", "container-runtime-endpoint"),
    *("pod-infra-container-image", "network-plugin"),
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
    return {"cgroupDriver": "cgroupfs", "shutdownGracePeriod": "0s", **found}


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
    """Return how a host's kubelet differs from the cluster's, whose `kubelet_fields` are `common`.

    Raises InvalidInput if the files cannot be parsed, or if the kubelet keeps its data in another directory.
    """
    try:
        document = yaml.safe_load(files.config)
        flags, extra = _flags(files.flags, "KUBELET_KUBEADM_ARGS"), _flags(files.defaults, "KUBELET_EXTRA_ARGS")
    except (yaml.YAMLError, ValueError, RecursionError, OverflowError) as error:
        raise InvalidInput(f"cannot parse the kubelet's config.yaml or flags: {error}") from error
    if not isinstance(document, dict) or not all(isinstance(key, str) for key in document):
        raise InvalidInput("/var/lib/kubelet/config.yaml is missing or is not a KubeletConfiguration")
    for flag, usual in (("root-dir", "/var/lib/kubelet"), ("cert-dir", "/var/lib/kubelet/pki")):
        if (found := (usual, *flag_values({**flags, **extra}.get(flag)))[-1]).rstrip("/") != usual:
            raise InvalidInput(f"the kubelet runs with --{flag}={found} (expected {usual})")
    # KUBELET_EXTRA_ARGS stays in force by itself. Its fields are copied only so that Kubefort follows them.
    followed = kubelet.fields_of({flag: value for flag, value in extra.items() if flag not in _KUBEFORTS_FLAGS})
    fields = combined(patch_between(common, {"resolvConf": "/etc/resolv.conf", **kubelet_fields(document)}), followed)
    own = {flag: value for flag, value in flags.items() if flag not in _KUBEFORTS_FLAGS}
    return HostKubelet(fields, {flag: value for flag, value in own.items() if (flag, value) != ("node-ip", address)})


def _flags(text: str, variable: str) -> dict[str, FlagValue]:
    """Return the flags in a variable of a systemd environment file."""
    lines = [line.strip().partition("=") for line in text.replace("\\\n", " ").splitlines()]
    value = ("", *(value.strip() for name, _, value in lines if name.strip() == variable))[-1]
    words = shlex.split(" ".join(shlex.split(value)) if value.startswith(('"', "'")) else value)
    found: dict[str, list[str]] = {}
    for word, following in zip(words, (*words[1:], "-"), strict=False):
        if word.startswith("-"):
            name, equals, given = word.lstrip("-").partition("=")
            bare = "true" if following.startswith("-") else following
            found.setdefault(name.replace("_", "-"), []).append(given if equals else bare)
    return {name: values[0] if len(values) == 1 else tuple(values) for name, values in found.items()}
