"""Build, merge and compare configuration documents, such as a KubeletConfiguration."""

import base64
import math
import re
from collections.abc import Mapping
from typing import Any

_UNITS_S = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_TERM = r"(\d+\.?\d*|\.\d+)(ns|us|µs|ms|s|m|h)"
_QUANTITY = re.compile(
    r"(?P<number>\d+\.?\d*|\.\d+)(?:(?P<exponent>[eE][-+]?\d{1,2})|(?P<binary>[KMGTPE]i)|(?P<decimal>[numkMGTPE]))?"
)
_POWERS_OF_1024 = {"Ki": 1, "Mi": 2, "Gi": 3, "Ti": 4, "Pi": 5, "Ei": 6}
_POWERS_OF_10 = {"n": -9, "u": -6, "m": -3, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}


def kubeconfig(cluster: str, server: str, user: str, *, ca: bytes, certificate: bytes, key: bytes) -> dict[str, Any]:
    """Return a kubeconfig in the form of kubeadm's admin.conf. `ca`, `certificate` and `key` are PEM."""
    context = f"{user}@{cluster}"
    credentials = {"client-certificate-data": _base64(certificate), "client-key-data": _base64(key)}
    return {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster, "cluster": {"certificate-authority-data": _base64(ca), "server": server}}],
        "contexts": [{"name": context, "context": {"cluster": cluster, "user": user}}],
        "current-context": context,
        "preferences": {},
        "users": [{"name": user, "user": credentials}],
    }


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode()


def merged(document: Mapping[str, object], patch: Mapping[str, object]) -> dict[str, Any]:
    """Apply a JSON merge patch (RFC 7386): null removes a key, objects merge, and other values replace."""
    result: dict[str, Any] = dict(document)
    for key, value in patch.items():
        present = result.get(key)
        if value is None:
            result.pop(key, None)
        elif isinstance(value, Mapping):
            result[key] = merged(present if isinstance(present, Mapping) else {}, value)
        else:
            result[key] = value
    return result


def combined(first: Mapping[str, object], second: Mapping[str, object]) -> dict[str, Any]:
    """Return one patch that has the effect of both. Unlike `merged`, this keeps the nulls."""
    result: dict[str, Any] = dict(first)
    for key, value in second.items():
        present = result.get(key)
        if isinstance(present, Mapping) and isinstance(value, Mapping):
            result[key] = combined(present, value)
        else:
            result[key] = value
    return result


def patch_between(old: Mapping[str, object], new: Mapping[str, object]) -> dict[str, Any]:
    """Return the patch that turns `old` into `new`, or into an `equivalent` of it."""
    # In a merge patch, null removes a key.
    patch: dict[str, Any] = {key: None for key in old if key not in new}
    for key, new_value in new.items():
        old_value = old.get(key)
        if equivalent(old_value, new_value):
            continue
        if isinstance(old_value, Mapping) and isinstance(new_value, Mapping):
            patch[key] = patch_between(old_value, new_value)
        else:
            patch[key] = new_value
    return patch


def equivalent(first: object, second: object) -> bool:
    """Return whether two values differ at most in the spelling of durations, quantities and percentages."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return first.keys() == second.keys() and all(equivalent(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(equivalent, first, second, strict=True))
    if first == second:
        return True
    # Both must be read as the same kind of value, because 1m is a minute and also a thousandth.
    for parse in (seconds, quantity, _percentage):
        first_amount = parse(first)
        second_amount = parse(second)
        if first_amount is None or second_amount is None:
            continue
        if math.isclose(first_amount, second_amount, rel_tol=1e-14):
            return True
    return False


def _percentage(value: object) -> float | None:
    return quantity(value[:-1]) if isinstance(value, str) and value.endswith("%") else None


def seconds(duration: object) -> float | None:
    """Return the length of a Go duration such as 1m30s, or None if `duration` is not one."""
    if not isinstance(duration, str) or not re.fullmatch(rf"[-+]?(0|({_TERM})+)", duration):
        return None
    total = sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_TERM, duration))
    return -total if duration.startswith("-") else total


def quantity(value: object) -> float | None:
    """Return the number that a Kubernetes quantity such as 500m or 2Gi stands for, or None if it is malformed."""
    match = _QUANTITY.fullmatch(str(value))
    if match is None:
        return None
    number = match["number"]
    if match["binary"]:
        return float(number) * 1024.0 ** _POWERS_OF_1024[match["binary"]]
    if match["decimal"]:
        return float(f"{number}e{_POWERS_OF_10[match['decimal']]}")
    return float(number + (match["exponent"] or ""))
