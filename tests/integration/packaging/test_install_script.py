"""Run the package's postinst in a mount namespace, with a systemctl that records its arguments."""

import subprocess
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY

COORDINATOR, AGENT, VIP = (f"kubefort-{name}.service" for name in ("coordinator", "agent", "vip"))
UPGRADED = [f"restart {COORDINATOR} {AGENT}", f"try-restart {VIP}"]
SYSTEMCTL = """#!/bin/sh
case $* in
*is-enabled*{disabled}* | *is-active*{stopped}*) exit 1 ;;
*is-enabled*) echo enabled ;;
*start*) echo "$*" >>/run/calls ;;
esac
"""


def starts(root: Path, arguments: str, *, disabled: str = "none", stopped: str = "none", policy: int = 0) -> list[str]:
    """Run postinst as dpkg or rpm would, and return the systemctl commands that start or restart something."""
    for directory in ("run/systemd/system", "kubefort", "sbin"):
        (root / directory).mkdir(parents=True)
    scripts = {
        "sbin/systemctl": SYSTEMCTL.format(disabled=disabled, stopped=stopped),
        "sbin/deb-systemd-helper": "#!/bin/sh\n",
        "sbin/policy-rc.d": f"#!/bin/sh\nexit {policy}\n",
        "run/calls": "",
    }
    for name, content in scripts.items():
        (root / name).write_text(content)
        (root / name).chmod(0o755)
    commands = (
        f"mount --bind {root}/run /run; mount --bind {root}/sbin /usr/sbin",
        "mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /etc",
        "mkdir /etc/kubefort; touch /etc/kubefort/agent.yaml",
        "mount --bind /dev/null /usr/bin/deb-systemd-invoke" if arguments.isdigit() else "",
        f"PATH=/usr/sbin:/usr/bin sh {REPOSITORY}/packaging/scripts/postinst {arguments}",
    )
    subprocess.run(["unshare", "--mount", "sh", "-ec", "\n".join(commands)], check=True, timeout=60)
    lines = (root / "run/calls").read_text().splitlines()
    return [" ".join(word for word in line.split() if not word.startswith("--")) for line in lines]


@pytest.mark.parametrize("arguments", ["configure ''", "1"])
def test_a_first_installation_starts_nothing(tmp_path: Path, arguments: str) -> None:
    assert starts(tmp_path, arguments) == []


@pytest.mark.parametrize("arguments", ["configure 0.1.0", "2", "3"])  # 3: an interrupted rpm left a duplicate
def test_an_upgrade_restarts_the_services(tmp_path: Path, arguments: str) -> None:
    assert starts(tmp_path, arguments) == UPGRADED


@pytest.mark.parametrize("arguments", ["configure 0.1.0", "2"])
@pytest.mark.parametrize(
    ("disabled", "stopped", "expected"),
    [(AGENT, AGENT, [f"restart {COORDINATOR}", UPGRADED[1]]), (AGENT, "none", UPGRADED), ("none", AGENT, UPGRADED)],
)
def test_an_upgrade_skips_only_a_service_that_is_disabled_and_stopped(
    tmp_path: Path, arguments: str, disabled: str, stopped: str, expected: list[str]
) -> None:
    assert starts(tmp_path, arguments, disabled=disabled, stopped=stopped) == expected


def test_policy_rc_d_also_protects_the_virtual_ip(tmp_path: Path) -> None:
    assert starts(tmp_path, "configure 0.1.0", policy=101) == []
