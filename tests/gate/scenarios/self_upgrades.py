"""Take a cluster from the last release of Kubefort to this one."""

import base64
import re
import tempfile
import time
from pathlib import Path

from kubefort import __version__
from kubefort.migrations import last_release

from tests.lab import Host
from tests.support.cluster import blackout, checks, restores, self_upgrade, services, web
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

NEW_PLUGIN = "NodeRestriction"


def a_package_that_fails_late_is_rolled_back(operator: Operator) -> None:
    """The new coordinator migrates the state, and the new agent writes its files. The last release must read both."""
    (leader,) = operator.leaders()
    running_before = self_upgrade.running(operator)
    began = time.time()
    self_upgrade.fail_late_and_confirm_state(operator, leader)
    self_upgrade.wait_for_three_coordinators(operator)
    assert self_upgrade.running(operator) == running_before
    assert _read_errors(leader, since=began) == []

    operator.lab.cut_power(leader)
    powered_on = time.time()
    operator.lab.restore_power(leader, wait=True)
    blackout.heartbeats(operator, powered_on)
    self_upgrade.wait_for_three_coordinators(operator)
    operator.retry("the agent's files match the host", lambda: leader.run("kubefort-agent", "plan"), 180, interval=2)
    assert _read_errors(leader, since=powered_on) == []
    assert self_upgrade.installed(leader) == {last_release.VERSION}


def _read_errors(host: Host, since: float) -> list[str]:
    """Return the lines of the agent's and the virtual IP's logs that complain about a stored or received document."""
    units = ("--unit=kubefort-agent", "--unit=kubefort-vip")
    lines = host.run("journalctl", *units, f"--since=@{since:.0f}", "--output=cat", "--quiet").splitlines()
    assert lines, "the journal is empty, so it proves nothing"
    return [line for line in lines if re.search(r"cannot read the stored|unknown field|Invalid enum|Traceback", line)]


def a_self_upgrade_restarts_nothing(operator: Operator) -> None:
    running_before = self_upgrade.running(operator)
    with (
        web.no_downtime(operator, "self-upgrade", writes=10, watches=3),  # as in a rolling reboot
        services.Visitors(services.address_of(operator)) as visitors,
    ):
        print(operator.first.run(*self_upgrade.command(), timeout=1200))
        self_upgrade.wait_for_three_coordinators(operator, 60)
        checks.nothing_to_change(operator)
    print(f"the Service: {visitors.summary()}")
    assert visitors.durations
    assert visitors.failed == []
    assert self_upgrade.installed(*operator.hosts) == {__version__}

    settings = operator.first.run("kfctl", "config", "view")
    assert f"maxPods: {self_upgrade.MAX_PODS}" in settings
    operator.kfctl("plan", "-f", self_upgrade.OLD_EXPORT)  # exits with 3 if there are changes
    operator.kfctl("apply", "-f", self_upgrade.OLD_EXPORT, "--yes")
    assert operator.first.run("kfctl", "config", "view") == settings
    assert self_upgrade.running(operator) == running_before


def _upgrade_unless_done(operator: Operator) -> None:
    """Let a scenario run alone, on a cluster that still has the last release."""
    if self_upgrade.installed(*operator.hosts) != {__version__}:
        print(operator.first.run(*self_upgrade.command(), timeout=1200))


def the_next_rollout_brings_new_flags(operator: Operator) -> None:
    """The last release let the owner's list of admission plugins replace Kubefort's. This one joins the lists."""
    _upgrade_unless_done(operator)
    for host in operator.control_planes:
        assert _admission_plugins(host) == {self_upgrade.OWNERS_PLUGIN}
    assert NEW_PLUGIN in operator.kfctl("restart", "kube-scheduler", "--dry-run")
    operator.kfctl("restart", "kube-scheduler", "--yes", timeout=1200)
    for host in operator.control_planes:
        assert _admission_plugins(host) == {NEW_PLUGIN, self_upgrade.OWNERS_PLUGIN}
    assert NEW_PLUGIN not in operator.kfctl("restart", "kube-scheduler", "--dry-run")


def _admission_plugins(host: Host) -> set[str]:
    """Return the plugins that the flags of the running API server enable."""
    command_line = host.run("pgrep", "--list-full", "--exact", "kube-apiserver")
    (plugins,) = re.findall(r"--enable-admission-plugins=(\S+)", command_line)
    return set(plugins.split(","))


def a_backup_of_the_last_release_restores(operator: Operator) -> None:
    """All control-plane hosts are lost. The worker survives, and a new host has only this release."""
    _upgrade_unless_done(operator)
    operator.kubectl("delete", "secret", self_upgrade.BACKED_UP_SECRET)
    lost = list(operator.control_planes)
    operator.packages = REPOSITORY / "dist"
    with tempfile.TemporaryDirectory() as directory:
        backup = restores.download(operator.first, self_upgrade.OLD_BACKUP, Path(directory))
        new_host = operator.lab.create("new1", operator.suite)
        operator.lab.remove(*lost)
        restore = restores.prepare_new_host(operator, new_host, backup, *lost)
    operator.control_planes[:] = [new_host]
    print(new_host.run(*restore, "--yes", timeout=900))
    for worker in operator.workers:
        print(worker.run("kfctl", "address", "reconnect", new_host.address, timeout=120))
    names = {host.name for host in operator.hosts}
    operator.retry("the worker is connected", lambda: restores.connected(new_host) == names, 120)
    restores.confirm_operators(new_host)

    assert self_upgrade.installed(*operator.hosts) == {__version__}
    secret = operator.get("secret", self_upgrade.BACKED_UP_SECRET)
    assert base64.b64decode(secret["data"]["word"]) == b"kept"
    settings = new_host.run("kfctl", "config", "view")
    assert f"maxPods: {self_upgrade.MAX_PODS}" in settings
    assert self_upgrade.OWNERS_PLUGIN in settings
