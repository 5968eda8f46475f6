"""Re-run commands as an operator would after a power cut or an unreachable coordinator."""

import time
from collections.abc import Iterable

from tests.lab import Host, each
from tests.lab.shell import LabError, say, until
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.operator import BUNDLE, CLUSTER_FILE, JOIN, Operator

INIT = ("kfctl", "init", f"--config={CLUSTER_FILE}", f"--bundle={BUNDLE}")
TRIES = 10


def wait_for_boot(host: Host) -> None:
    """Wait until a host has booted, even if it is just losing power."""

    def booted() -> bool:
        try:
            return bool(host.wait_boot())
        except LabError:
            return False

    until(f"{host.name} is on", booted, 300, interval=3)


def run_until_success(host: Host, argv: Iterable[str], tries: int = TRIES) -> None:
    """Run a command until it succeeds, at most `tries` times, waiting for the host to boot after each failure."""
    last = ""
    for _ in range(tries):
        try:
            code, last = host.run_coded(*argv, check=False, timeout=600)
        except LabError as error:
            code, last = -1, str(error)
        if code == 0:
            return
        assert "Traceback" not in last, last
        say(f"{host.name}: retrying after: {last[-300:]}")
        time.sleep(3)
        wait_for_boot(host)
    raise LabError(f"{' '.join(argv)} did not succeed in {tries} tries: {last}")


def join_commands(operator: Operator) -> dict[str, list[str]]:
    """Return the join commands that `kfctl init` prints, by role. The bootstrap continues in the background."""
    roles = dict.fromkeys(operator.role(host) for host in operator.hosts[1:])
    for _ in range(TRIES):
        try:
            with BackgroundCommand(operator.first, *INIT) as init:
                return {role: init.wait_for(rf"{role}: ({JOIN.pattern})", 120)[1].split() for role in roles}
        except LabError as error:
            say(f"cp1: retrying after: {str(error)[-300:]}")
            wait_for_boot(operator.first)
    raise LabError(f"kfctl init printed no join commands in {TRIES} tries")


def bootstrap(operator: Operator) -> None:
    """Run init on the first host and join on the others, each until it succeeds."""
    commands = join_commands(operator)
    argv = {host: commands[operator.role(host)] for host in operator.hosts[1:]} | {operator.first: list(INIT)}
    each(lambda host: run_until_success(host, argv[host]), argv)


def reset(operator: Operator, hosts: Iterable[Host]) -> None:
    for host in hosts:
        operator.force_reset(host)
        host.run("sh", "-c", "rm -rf /var/lib/etcd/member.*")  # each reset keeps a copy, and these tests reset often


def rejoin(operator: Operator) -> None:
    """Join all hosts except the first, concurrently."""
    argv = {host: operator.token(operator.role(host)) for host in operator.hosts[1:]}
    each(lambda host: run_until_success(host, argv[host]), argv)
