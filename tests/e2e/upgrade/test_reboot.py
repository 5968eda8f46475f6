"""Update and reboot one control-plane host, which runs the coordinator and kfctl, and one worker. Run in order."""

import json
from typing import Any

import pytest

from tests.lab import CommandError, Host, HostOff, Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import until
from tests.support.cluster.operator import Operator

pytestmark = pytest.mark.timeout(1800)

BOOT_ID = "/proc/sys/kernel/random/boot_id"

REPOSITORY = """
mkdir -p /opt/repository && cd /opt/repository && : >Packages
build() {
    meta=tree/DEBIAN && mkdir -p $meta tree/etc && echo "$2" >"tree/etc/$1.conf" && echo "/etc/$1.conf" >$meta/conffiles
    printf 'Package: %s\\nVersion: %s\\nArchitecture: all\\nMaintainer: a\\nDescription: a\\n' "$@" >$meta/control
    [ "$2" = 1 ] || { printf '#!/bin/sh\\ntouch /run/reboot-required\\n' >$meta/postinst; chmod +x $meta/postinst; }
    dpkg-deb --build tree "$1_$2.deb" && rm -r tree
    { dpkg-deb --field "$1_$2.deb"; echo "Filename: ./$1_$2.deb"; echo "Size: $(stat -c %s "$1_$2.deb")"
      echo "SHA256: $(sha256sum <"$1_$2.deb" | cut -d ' ' -f 1)"; echo; } >>Packages
}
build patched 1; build patched 2; build held 1; build held 2; build kubefort 99
dpkg --install patched_1.deb held_1.deb && apt-mark hold held && echo mine >/etc/patched.conf
rm -f /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/opt/repository ./' >/etc/apt/sources.list
"""


@pytest.fixture(scope="module")
def operator(lab: Lab) -> Operator:
    operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 1)
    operator.build_from_file()
    for host in operator.hosts:
        host.run("sh", "-ec", REPOSITORY)
    return operator


def version(host: Host, package: str) -> str:
    return host.run("dpkg-query", "--show", "--showformat=${Version}", package)


def last_reboot(operator: Operator) -> dict[str, Any]:
    """Return the newest reboot operation, or {} while the coordinator's host is down."""
    try:
        operations = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
    except HostOff, CommandError:
        return {}
    return max((each for each in operations if each["kind"] == "reboot"), key=lambda each: each["created"], default={})


def test_all_hosts_are_updated_and_rebooted_once(operator: Operator) -> None:
    boots, own = [host.read(BOOT_ID) for host in operator.hosts], version(operator.first, "kubefort")
    with operator.first.popen("kfctl", "node", "reboot", "--all", "--update", "--if-required", "--yes") as kfctl:
        print(kfctl.communicate(timeout=600)[0].decode())  # ends with its host
    until("the rollout ends", lambda: last_reboot(operator).get("status", "running") != "running", 600)
    operation = last_reboot(operator)
    print([(each["title"], round(each.get("ended", 0) - each.get("started", 0))) for each in operation["phases"]])
    assert operation["status"] == "succeeded", operation
    print(operator.first.run("kfctl", "nodes"))
    for host, boot in zip(operator.hosts, boots, strict=True):
        assert host.read(BOOT_ID) != boot
        assert len(json.loads(host.run("journalctl", "--list-boots", "--output=json"))) == 2
        assert [version(host, name) for name in ("patched", "held", "kubefort")] == ["2", "1", own]
        assert host.read("/etc/patched.conf") == "mine\n"
        assert not operator.get("node", host.name)["spec"].get("unschedulable")


def test_an_inhibitor_and_a_failed_update_pause_the_rollout(operator: Operator) -> None:
    worker = operator.hosts[1]
    boot = worker.read(BOOT_ID)
    worker.run("systemd-run", "--unit=backup", "systemd-inhibit", "--what=shutdown", "sleep", "600")
    worker.write("/etc/apt/sources.list", "deb [trusted=yes] file:/opt/missing ./\n")
    for flag, cause in (("--reboot-timeout=8s", "systemd-inhibit"), ("--update", "/opt/missing")):
        print(operator.first.run("kfctl", "node", "reboot", worker.name, flag, "--yes", check=False, timeout=300))
        operation = last_reboot(operator)
        assert (operation["status"], cause in operation["error"], worker.read(BOOT_ID)) == ("paused", True, boot)
