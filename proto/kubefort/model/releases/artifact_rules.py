"""The rules for an artifact's fields, which become paths, lines of units and arguments of commands on every host.

kfctl and the coordinator apply them to a bundle or a release, and the agent applies them again to each NodeSpec.
"""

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


def name_problem(subject: str, name: str) -> str | None:
    """Return why `name` is not a plain file name, or None if it is one. The message calls the name `subject`."""
    if _NAME.fullmatch(name):
        return None
    return _describe_invalid(subject, name, "up to 128 letters, digits and ._+~-")


def path_problem(path: str) -> str | None:
    """Return why `path` is not a relative path of plain file names, or None if it is one."""
    parts = path.split("/")
    if len(parts) <= _MAX_DEPTH and all(_NAME.fullmatch(part) for part in parts):
        return None
    return _describe_invalid("file", path, "a relative path of plain names that does not lead outside the bundle")


def problem(artifact: Artifact) -> str | None:
    """Return the first thing that is wrong with an artifact, or None if nothing is."""
    name = artifact.name
    invalid_name = path_problem(name) if artifact.kind == "file" else name_problem("artifact", name)
    if invalid_name is not None:
        return invalid_name
    if not _DIGEST.fullmatch(artifact.sha256):
        return _describe_invalid(f"checksum of {name}", artifact.sha256, "a SHA-256 in lower-case hexadecimal")
    if not 0 <= artifact.size <= MAX_BYTES:
        return f"invalid size of {name} (expected 0 to {MAX_BYTES} bytes)"
    needs_valid_reference = artifact.kind == "image" or bool(artifact.ref)
    if needs_valid_reference and not _is_image_reference(artifact.ref):
        expected = "an image reference such as registry.k8s.io/pause:3.10"
        return _describe_invalid(f"reference of {name}", artifact.ref, expected)
    if artifact.version:
        return name_problem(f"version of {name}", artifact.version)
    return None


def _is_image_reference(text: str) -> bool:
    return len(text) <= _MAX_REFERENCE and _REFERENCE.fullmatch(text) is not None


def _describe_invalid(subject: str, value: str, expected: str) -> str:
    return f"invalid {subject} {value[:80]!a} (expected {expected})"
