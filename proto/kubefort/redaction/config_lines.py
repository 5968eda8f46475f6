"""Hide credentials in lines of configuration files before they reach a plan, an event or a log."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from kubefort.redaction.settings import HIDDEN

_NAME = (
    r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|auth|authorization|credentials?"
    r"|(?:api|access|secret|private|account|client|encryption)[-_.]?key(?:[-_]?data)?)"
)
_HARMLESS = r"""["']?(?:(?:/[a-z][\w.-]*)(?:/[\w.-]+)*|true|false|\{\})?["',]*\s*$"""
"""An empty value, a boolean, or the path of a file that holds the secret."""

_SECRET_AFTER = (
    re.compile(rf"""(?<!initial-cluster-){_NAME}["']?\s*[=:]\s*+(?!{_HARMLESS})""", re.IGNORECASE),
    re.compile(r"^\s*(?:stats\s+auth|user\s+\S+\s+(?:insecure-)?password)\s+"),  # haproxy
    re.compile(r"\b(?:Bearer|Basic)\s+(?=[\w.+/=-]{8})"),
    re.compile(r"^\s+(?:- )?value: "),  # a pod's environment variable: its name does not tell whether it is a secret
    re.compile(r'^Environment="?(?!KUBELET_)\w+='),
)
_USER_INFO = re.compile(r"(?<=://)[^/\s]+(?=@)")
_OPENING = r"""[|>][-+]?|\[|"{3}|'{3}"""
_ANNOUNCES = re.compile(rf"""(?:name:\s*\S*{_NAME}["']?|{_NAME}["']?\s*[=:]\s*(?:{_OPENING}))\s*$""", re.IGNORECASE)
"""A line after which a secret follows: an environment variable's name in a pod, or the start of a longer value."""
_ENCODED = re.compile(r"^(\s*)(?=.*[a-z])(?=.*[A-Z])[A-Za-z0-9+/]{40,}={0,2}\s*$")


def redact(lines: Iterable[str]) -> Iterator[str]:
    """Yield one line for each line, with the secret values replaced. Names stay, so that a lost setting is visible."""
    announced = in_key = False
    for line in lines:
        in_key = in_key and "-----END" not in line
        if in_key or _ENCODED.match(line):
            yield HIDDEN
        elif announced and "valueFrom:" not in line:
            yield f"{line[: line.index('value:')]}value: {HIDDEN}" if "value:" in line else HIDDEN
        elif starts := [found.end() for pattern in _SECRET_AFTER if (found := pattern.search(line))]:
            yield _USER_INFO.sub(HIDDEN, line[: min(starts)]) + HIDDEN
        else:
            yield _USER_INFO.sub(HIDDEN, line)
        announced = bool(_ANNOUNCES.search(line))
        in_key = in_key or ("PRIVATE KEY-----" in line and "-----END" not in line)
