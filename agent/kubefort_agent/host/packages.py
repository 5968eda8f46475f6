"""The distribution's package manager: apt, dnf or zypper, with the sources that the host has."""

from __future__ import annotations

from collections.abc import Sequence

from kubefort.system.process import run

TIMEOUT_S = 900.0
_APT = ("apt-get", "--yes", "--quiet", "-o", "DPkg::Lock::Timeout=300", "-o", "Dpkg::Options::=--force-confold")
_UNIT = ("systemd-run", "--wait", "--pipe", "--quiet", "--collect", "--setenv=DEBIAN_FRONTEND=noninteractive")
"""Not our child: it needs more than the agent may do, and must not end half way with it."""


async def installed(family: str, names: Sequence[str]) -> dict[str, str]:
    """Name → version, of those of these packages that are there whole; `family` as in HostFacts."""
    if family == "debian":
        query = ("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Version}\\n")
    else:
        query = ("rpm", "--query", "--queryformat=installed %{NAME} %{VERSION}-%{RELEASE}\\n")
    lines = (line.split() for line in (await run(*query, *names, check=False)).stdout.splitlines())
    return {words[1]: words[2] for words in lines if words[:1] == ["installed"]}


async def install(family: str, name: str, version: str) -> None:
    """Just that version, also an older one; its files of settings stay. Raises CommandFailed."""
    if family == "debian":
        # A source that is away may not be the one that is needed.
        await run(*_UNIT, *_APT, "update", timeout=TIMEOUT_S, check=False)
        words = [*_APT, "install", "--allow-downgrades", "--no-remove", f"{name}={version}"]
    elif family == "suse":
        words = ["zypper", "--non-interactive", "install", "--oldpackage", f"{name}={version}"]
    else:
        words = ["dnf", "--assumeyes", "install", f"{name}-{version}"]
    await run(*_UNIT, *words, timeout=TIMEOUT_S)
