"""Install packages with apt, dnf or zypper, from the repositories that are configured on the host."""

from collections.abc import Sequence

from kubefort.system.process import run

from kubefort_agent.system import Host, facts

TIMEOUT_S = 900.0
_INSTALL = {"debian": "apt-get install", "el": "dnf install", "suse": "zypper install", "arch": "pacman -S"}
_APT = ("apt-get", "--yes", "--quiet", "-o", "DPkg::Lock::Timeout=300", "-o", "Dpkg::Options::=--force-confold")
_UNIT = ("systemd-run", "--wait", "--pipe", "--quiet", "--collect", "--setenv=DEBIAN_FRONTEND=noninteractive")
"""Run in a transient unit: the package manager needs more privileges than the agent, and must survive its exit."""


async def installed(family: str, names: Sequence[str]) -> dict[str, str]:
    """Return {name: version} for those of the packages that are fully installed. See HostFacts for `family`."""
    if family == "debian":
        query = ("dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package} ${Version}\\n")
    else:
        query = ("rpm", "--query", "--queryformat=installed %{NAME} %{VERSION}-%{RELEASE}\\n")
    output = await run(*query, *names, check=False)
    # Both print STATUS NAME VERSION.
    rows = [line.split() for line in output.stdout.splitlines()]
    return {row[1]: row[2] for row in rows if row and row[0] == "installed"}


async def install(family: str, name: str, version: str) -> None:
    """Install exactly this version, even if it is older, and keep the configuration files. Raises CommandFailed."""
    if family == "debian":
        # Ignore failures: an unreachable repository may not be the one that has the package.
        await run(*_UNIT, *_APT, "update", timeout=TIMEOUT_S, check=False)
        command = [*_APT, "install", "--allow-downgrades", "--no-remove", f"{name}={version}"]
    elif family == "suse":
        command = ["zypper", "--non-interactive", "install", "--oldpackage", f"{name}={version}"]
    else:
        command = ["dnf", "--assumeyes", "install", f"{name}-{version}"]
    await run(*_UNIT, *command, timeout=TIMEOUT_S)


def install_command(host: Host, package: str, **by_family: str) -> str:
    """Return the command to suggest for a package. `by_family` overrides its name for a distribution family."""
    family = facts.os_family(facts.os_release(host.root))
    return f"{_INSTALL.get(family, 'install the package')} {by_family.get(family, package)}"
