"""An operator who types a command again where its host lost power meanwhile, or nobody answered."""

from __future__ import annotations

import time
from collections.abc import Iterable

from tests.lab import Host, each
from tests.lab.shell import LabError, say, until
from tests.support.cluster.background_command import Typed
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, JOIN, Operator

INIT = ("kfctl", "init", f"--config={CLUSTER_FILE}", f"--bundle={BUNDLE}")
TRIES = 10


def wait_on(host: Host) -> None:
    """Until a host that may just be losing its power has booted."""

    def booted() -> bool:
        try:
            return bool(host.wait_boot())
        except LabError:
            return False

    until(f"{host.name} is on", booted, 300, interval=3)


def type_until_done(host: Host, argv: Iterable[str]) -> None:
    """An operator's patience: the same command again when its host lost power, or nobody answered."""
    last = ""
    for _ in range(TRIES):
        try:
            code, last = host.run_coded(*argv, check=False, timeout=600)
        except LabError as error:
            code, last = -1, str(error)
        if code == 0:
            return
        assert "Traceback" not in last, last
        say(f"{host.name}: typed again after: {last[-300:]}")
        time.sleep(3)
        wait_on(host)
    raise LabError(f"{' '.join(argv)} did not succeed in {TRIES} tries: {last}")


def join_commands(operator: Operator) -> dict[str, list[str]]:
    """What init prints for the others; typed again where its host lost power before that. The bootstrap goes on."""
    roles = dict.fromkeys(operator.role(host) for host in operator.hosts[1:])
    for _ in range(TRIES):
        try:
            with Typed(operator.first, *INIT) as init:
                return {role: init.wait_for(rf"{role}: ({JOIN.pattern})", 120)[1].split() for role in roles}
        except LabError as error:
            say(f"cp1: typed again after: {str(error)[-300:]}")
            wait_on(operator.first)
    raise LabError(f"kfctl init printed no join commands in {TRIES} tries")


def bootstrap(operator: Operator) -> None:
    """init on the first, joins on the others as soon as they are known; each typed until it succeeds."""
    commands = join_commands(operator)
    typed = {host: commands[operator.role(host)] for host in operator.hosts[1:]} | {operator.first: list(INIT)}
    each(lambda host: type_until_done(host, typed[host]), typed)


def reset(operator: Operator, hosts: Iterable[Host]) -> None:
    for host in hosts:
        operator.first.run("kfctl", "reset", host.name, "--yes", "--force", timeout=300)
        host.run("sh", "-c", "rm -rf /var/lib/etcd/member.*")  # each reset keeps a copy, and these tests reset often


def rejoin(operator: Operator) -> None:
    """Every host but the first joins, all at the same time."""
    typed = {host: operator.token(operator.role(host)) for host in operator.hosts[1:]}
    each(lambda host: type_until_done(host, typed[host]), typed)
