"""Another version of Kubefort on trial: both versions' packages, and a unit that installs one, then the other.

It is a dead man's switch. A new agent that hears from its coordinator that all is well removes the unit in between.
"""

from __future__ import annotations

from kubefort.model.spec import SelfUpgradeSpec
from kubefort.system.paths import STATE

from kubefort_agent.resources import File, Installed, Packages, Resource, Unit

# A shell's, for it must work while our Python modules are half replaced. After a power cut it goes on from `state`.
INSTALLER = """\
set -eu
kind=$1 patience=$2
trap 'exit 0' TERM  # a trap waits until the package manager has ended

note() { echo "$*" >.state; sync .state; mv .state state; sync .; }

has() {
    case $kind in
    deb) dpkg-query --show --showformat='${Status}' "$1" 2>/dev/null | grep -q '^install ' ;;
    rpm) rpm --quiet --query "$1" ;;
    esac
}

# Sets $chosen to the files in a folder of those packages that this host has; fails where one is missing.
choose() {
    chosen=
    for name in kubefort-common kubefort-coordinator kfctl kubefort-agent; do
        if has $name; then chosen="$chosen $(ls "$1/$name"[-_][0-9]*)" || return 1; fi
    done
    [ -n "$chosen" ]
}

put() {
    choose "$1" && case $kind in
    deb) dpkg --install $chosen ;;
    rpm) rpm --upgrade --oldpackage --replacepkgs $chosen ;;
    esac
}

is() { [ "$(cut -d ' ' -f 1 state)" = "$1" ]; }

if [ ! -s state ]; then
    sync -f /etc/systemd/system
    if choose new && choose former; then note installing; else note returned a .$kind that it needs was not given; fi
fi
if is installing; then
    if put new; then note installed; else note returning the new ones could not be installed; fi
fi
if is installed; then
    sleep "$patience" &
    wait $!
    note returning agent and coordinator did not agree within "$patience" s that it is well
fi
if is returning; then
    put former
    note returned "$(cut -d ' ' -f 2- state)"
fi
"""

_UNIT = """\
[Unit]
Description=Kubefort {version} on trial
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
    """Nothing is installed before the way back lies on this host's disk."""
    directory, kind = STATE / f"self-upgrade-{self_upgrade.id}", "deb" if os_family == "debian" else "rpm"
    unit = _UNIT.format(
        version=self_upgrade.version, directory=directory, kind=kind, timeout=self_upgrade.rollback_timeout_s
    )
    return (
        Packages(
            directory, "former", tuple(each for each in self_upgrade.rollback_packages if each.name.endswith(kind))
        ),
        Packages(directory, "new", tuple(each for each in self_upgrade.packages if each.name.endswith(kind))),
        File(directory / "install", INSTALLER.encode(), 0o600),
        Unit("kubefort-self-upgrade.service", unit),
        Installed(directory / "state"),
    )
