"""Ask a binary on the host for its version, and remember the answer until the binary changes."""

import re
import shutil
from pathlib import Path
from typing import NamedTuple

from kubefort.system.process import CommandFailed, run

from kubefort_agent.system.fingerprint import fingerprint

_COMMAND_NOT_FOUND = 127


class _CachedVersion(NamedTuple):
    fingerprint: object
    version: str


_cache: dict[str, _CachedVersion] = {}
"""Binary → its fingerprint and version. Starting containerd is the largest part of a health check's CPU time."""


async def installed_version(binary: str, *, flag: str = "--version", product: str = "") -> str:
    """Return the version of a binary, such as "1.7.24", or "" if it is not installed. Raises CommandFailed.

    With `product`, also return "" unless the output starts with that name. For example, runc can be a link to crun.
    """
    path = shutil.which(binary)
    if path is None:
        return ""
    binary_fingerprint = fingerprint(Path(path))
    if binary_fingerprint is None:  # it has just been removed
        return ""
    cached = _cache.get(path)
    if cached is None or cached.fingerprint != binary_fingerprint:
        cached = _CachedVersion(binary_fingerprint, await _ask(path, flag, product))
        _cache[path] = cached
    return cached.version


def last_known_version(binary: str) -> str:
    """Return the last result of `installed_version` for a binary, or "" if there is none. This runs nothing."""
    cached = _cache.get(shutil.which(binary) or "")
    return cached.version if cached else ""


async def _ask(binary: str, flag: str, product: str) -> str:
    try:
        output = await run(binary, flag, timeout=60)
    except CommandFailed as error:
        if error.code == _COMMAND_NOT_FOUND:
            return ""
        raise  # the binary is installed; guessing its version could produce the wrong configuration
    match = re.search(r"\bv?(\d+\.\d+\.\d+)", output.stdout)
    return match[1] if match and output.stdout.startswith(product) else ""
