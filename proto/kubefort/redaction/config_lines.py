"""Hide credentials in lines of configuration files before they reach a plan, an event or a log."""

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
_SECRET_ON_NEXT_LINE = re.compile(
    rf"""(?:name:\s*\S*{_NAME}["']?|{_NAME}["']?\s*[=:]\s*(?:{_OPENING}))\s*$""", re.IGNORECASE
)
"""A line after which a secret follows: an environment variable's name in a pod, or the start of a longer value."""
_BASE64_LINE = re.compile(r"^(\s*)(?=.*[a-z])(?=.*[A-Z])[A-Za-z0-9+/]{40,}={0,2}\s*$")


def redact(lines: Iterable[str]) -> Iterator[str]:
    """Yield one line for each line, with the secret values replaced. Names stay, so that a lost setting is visible."""
    follows_secret_name = False
    in_private_key = False
    for line in lines:
        ends_pem_block = "-----END" in line
        if ends_pem_block:
            in_private_key = False

        if in_private_key or _BASE64_LINE.match(line):
            yield HIDDEN
        elif follows_secret_name and "valueFrom:" not in line:  # valueFrom only refers to a secret
            yield _hide_value(line)
        else:
            yield _hide_credentials(line)

        follows_secret_name = _SECRET_ON_NEXT_LINE.search(line) is not None
        if "PRIVATE KEY-----" in line and not ends_pem_block:
            in_private_key = True


def _hide_value(line: str) -> str:
    """Hide what follows "value:" in a line, or the whole line if it has no such key."""
    before, key, _ = line.partition("value:")
    return f"{before}value: {HIDDEN}" if key else HIDDEN


def _hide_credentials(line: str) -> str:
    """Hide the user and password of each URL in a line, and everything after the first name of a secret."""
    matches = [pattern.search(line) for pattern in _SECRET_AFTER]
    secret_starts = [match.end() for match in matches if match is not None]
    if not secret_starts:
        return _USER_INFO.sub(HIDDEN, line)
    before_secret = line[: min(secret_starts)]
    return _USER_INFO.sub(HIDDEN, before_secret) + HIDDEN
