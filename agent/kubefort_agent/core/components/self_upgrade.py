"""Self-upgrade with automatic rollback: the packages of both versions, and a unit that installs them.

The unit is a dead man's switch: it installs the new version and rolls back after a timeout. The new agent removes the
unit before the timeout if the coordinator confirms that the host is healthy.
"""

from kubefort.model.hosts.spec import SelfUpgradeSpec
from kubefort.system import paths

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.packages import SelfUpgradeResult, StagedPackages
from kubefort_agent.core.resources.unit import Unit

# A shell script, because it must work while the Python modules are half replaced. It resumes from the file `state`.
INSTALLER = """\
set -eu
kind=$1 timeout=$2
trap 'exit 0' TERM  # the trap runs only after the package manager has exited

note() { echo "$*" >.state; sync .state; mv .state state; sync .; }

# Succeed if directory $1 holds a package.
provided() { [ -f "$1"/kubefort[-_]*."$kind" ] 2>/dev/null; }

put() {
    case $kind in
    deb) dpkg --install "$1"/kubefort_*.deb ;;
    rpm) rpm --upgrade --oldpackage --replacepkgs "$1"/kubefort-*.rpm ;;
    esac
}

is() { [ "$(cut -d ' ' -f 1 state)" = "$1" ]; }

if [ ! -s state ]; then
    sync -f /etc/systemd/system
    if provided new && provided former; then note installing; else note returned the .$kind was not provided; fi
fi
if is installing; then
    if put new; then note installed; else note returning the new package could not be installed; fi
fi
if is installed; then
    sleep "$timeout" &
    wait $!
    note returning the coordinator did not confirm within "$timeout" s that the new version is healthy
fi
if is returning; then
    put former
    note returned "$(cut -d ' ' -f 2- state)"
fi
"""

_UNIT = """\
[Unit]
Description=Kubefort self-upgrade to {version} with automatic rollback
StartLimitIntervalSec=0

[Service]
Type=exec
WorkingDirectory={directory}
ExecStart=/bin/sh install {kind} {timeout}
RemainAfterExit=yes
Restart=on-failure
RestartSec=10
KillMode=mixed
TimeoutStopSec=10min

[Install]
WantedBy=multi-user.target
"""


def self_upgrade_resources(self_upgrade: SelfUpgradeSpec, os_family: str) -> tuple[Resource, ...]:
    """Return the self-upgrade's resources. The rollback packages are on disk before anything is installed."""
    directory = paths.self_upgrade(self_upgrade.id)
    kind = "deb" if os_family == "debian" else "rpm"
    unit = _UNIT.format(
        version=self_upgrade.version, directory=directory, kind=kind, timeout=self_upgrade.rollback_timeout_s
    )
    rollback_packages = tuple(package for package in self_upgrade.rollback_packages if package.name.endswith(kind))
    new_packages = tuple(package for package in self_upgrade.packages if package.name.endswith(kind))
    packages = (StagedPackages(directory, "former", rollback_packages), StagedPackages(directory, "new", new_packages))
    if self_upgrade.staged:  # only download them for now
        return packages
    return (
        *packages,
        File(directory / "install", INSTALLER.encode(), 0o600),
        Unit("kubefort-self-upgrade.service", unit),
        SelfUpgradeResult(directory / "state"),
    )
