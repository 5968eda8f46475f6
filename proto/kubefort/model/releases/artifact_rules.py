"""The rules for an artifact's fields, which become paths, lines of units and arguments of commands on every host.

kfctl and the coordinator apply them to a bundle or a release, and the agent applies them again to each NodeSpec.
"""

from __future__ import annotations

import re

from kubefort.model.hosts.spec import Artifact

MAX_BYTES = 1 << 40
_MAX_DEPTH = 8
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._+~-]{0,127}")
_DIGEST = re.compile(r"[0-9a-f]{64}")
_PART = r"[A-Za-z0-9][A-Za-z0-9._-]*"
_REFERENCE = re.compile(rf"({_PART}(:[0-9]+)?/)?{_PART}(/{_PART})*(:\w[\w.-]*)?(@sha256:[0-9a-f]{{64}})?", re.ASCII)
PACKAGE_VERSION = re.compile(r"[0-9][0-9A-Za-z.+~:_-]{0,127}")
"""The version of a distribution's package, which may start with an epoch."""
_MAX_REFERENCE = 240
"""The agent names a file after the reference, and a file name has at most 255 bytes."""


def name_problem(what: str, name: str) -> str:
    """Return why `name` is not a plain file name, or "" if it is one."""
    return "" if _NAME.fullmatch(name) else _invalid(what, name, "up to 128 letters, digits and ._+~-")


def path_problem(path: str) -> str:
    """Return why `path` is not a relative path of plain file names, or "" if it is one."""
    parts = path.split("/")
    if len(parts) <= _MAX_DEPTH and all(map(_NAME.fullmatch, parts)):
        return ""
    return _invalid("file", path, "a relative path of plain names that does not lead outside the bundle")


def problem(artifact: Artifact) -> str:
    """Return what is wrong with an artifact, or "" if nothing is."""
    name = artifact.name
    ref = artifact.ref
    if found := path_problem(name) if artifact.kind == "file" else name_problem("artifact", name):
        return found
    if not _DIGEST.fullmatch(artifact.sha256):
        return _invalid(f"checksum of {name}", artifact.sha256, "a SHA-256 in lower-case hexadecimal")
    if not 0 <= artifact.size <= MAX_BYTES:
        return f"invalid size of {name} (expected 0 to {MAX_BYTES} bytes)"
    if (ref or artifact.kind == "image") and not (len(ref) <= _MAX_REFERENCE and _REFERENCE.fullmatch(ref)):
        return _invalid(f"reference of {name}", ref, "an image reference such as registry.k8s.io/pause:3.10")
    return name_problem(f"version of {name}", artifact.version) if artifact.version else ""


def _invalid(what: str, value: str, expected: str) -> str:
    return f"invalid {what} {value[:80]!a} (expected {expected})"
