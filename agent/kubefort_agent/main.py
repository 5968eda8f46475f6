"""The command line of kubefort-agent."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from kubefort import __version__
from kubefort.errors import KubefortError
from kubefort.system import log, paths

COMMANDS = {
    "run": ("Run the agent.", "kubefort-agent.service runs this command."),
    "plan": (
        "Show how this host differs from its desired state.",
        "The command compares with the last received state and changes nothing. The exit code is 3 if they differ.",
    ),
    "health": (
        "Print the health of this host's components as JSON.",
        "The command does not contact the coordinator. The exit code is 1 if a component is unhealthy.",
    ),
    "preflight": (
        "Run the preflight checks, and print the findings as JSON.",
        "The command reads a desired state from standard input. `kfctl init` and `kfctl restore` run it.",
    ),
    "support": (
        "Print this host's redacted logs and facts as lines of JSON.",
        "`kfctl support-bundle` runs this command.",
    ),
    "wait-for-disks": (
        "Wait until the disks that a service needs are mounted.",
        "The service's unit runs this command. The exit code is 75 if a disk is still missing after a minute.",
    ),
    "version": ("Print the agent version.", ""),
}


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    result = argparse.ArgumentParser(
        prog="kubefort-agent", description="Keep this host in the desired state that the Kubefort coordinator sends."
    )
    result.add_argument(
        "--log-level",
        default="info",
        choices=("debug", "info", "warning", "error"),
        help="Minimum level of log messages (default: %(default)s).",
    )
    result.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)
    commands = result.add_subparsers(dest="command", required=True, title="commands", metavar="COMMAND")
    for name, (summary, details) in COMMANDS.items():
        command = commands.add_parser(name, help=summary, description=f"{summary} {details}")
        if name == "support":
            command.add_argument("--since", type=float, default=0.0, help="Unix time of the oldest log lines.")
            command.add_argument("--tail", type=int, default=5000, help="Largest number of lines of each log.")
        if name == "wait-for-disks":
            services = ("agent", "coordinator", "containerd", "docker", "etcd", "kubelet")
            command.add_argument("service", choices=services, metavar="SERVICE", help="One of %(choices)s.")
    return result


def main(arguments: list[str] | None = None) -> int:
    """Run a kubefort-agent command and return its exit code."""
    options = parser().parse_args(arguments)
    if options.command == "version":
        sys.stdout.write(f"kubefort-agent {__version__}\n")
        return 0
    if options.command == "wait-for-disks":
        from kubefort_agent.wait_for_disks import wait

        return wait(options.service, options.root)
    import asyncio

    log.setup(options.log_level)
    try:
        if options.command == "support":
            return asyncio.run(_support(options.root, options.since, options.tail))
        commands = {"run": _run, "plan": _plan, "health": _health, "preflight": _preflight}
        return asyncio.run(commands[options.command](options.root))
    except KubefortError as error:
        sys.stderr.write(f"kubefort-agent: {error}\n")
        return 1
    except PermissionError as error:
        sys.stderr.write(
            f"kubefort-agent: {error}\nRun this command as root: `sudo kubefort-agent {options.command}`.\n"
        )
        return 1


async def _run(root: Path) -> int:
    from kubefort_agent.system import memory

    memory.limit_arenas()
    import asyncio

    from kubefort_agent import desired
    from kubefort_agent.agent import Agent
    from kubefort_agent.features.preflight.registry import preflight
    from kubefort_agent.system.loop_thread import DaemonThreads

    asyncio.get_running_loop().set_default_executor(DaemonThreads())
    sys.setswitchinterval(0.0005)  # after each system call, the reconciler waits this long for a busy watcher
    await Agent(desired.DESIRED, preflight, root).run()
    return 0


async def _plan(root: Path) -> int:
    from kubefort_agent import desired
    from kubefort_agent.core.reconcile.converge import observe
    from kubefort_agent.core.reconcile.ledger import Ledger
    from kubefort_agent.core.reconcile.spec_file import SpecFile
    from kubefort_agent.system import Host, facts

    os.environ["PATH"] = os.pathsep.join((*os.get_exec_path(), "/usr/local/bin"))  # for ctr; sudo may omit it
    host = Host(root)
    spec = SpecFile(host.path(paths.SPEC)).spec
    if spec is None:
        sys.stdout.write("This host has not received a desired state yet.\n")
        return 0
    resources = desired.resources(spec, await facts.gather(root))
    outcome = await observe(host, resources, Ledger(host.path(paths.LEDGER), desired.DESIRED.undo_steps))
    for each in outcome.pending:
        sys.stdout.write(f"{each.message}\n")
    sys.stdout.write("No changes.\n" if outcome.in_sync else f"{len(outcome.pending)} differences.\n")
    return 0 if outcome.in_sync else 3


async def _support(root: Path, since: float, tail: int) -> int:
    from kubefort_agent.features.logs import support

    os.environ["PATH"] = os.pathsep.join((*os.get_exec_path(), "/usr/local/bin", "/usr/sbin", "/sbin"))
    await support.write(root, since, tail)
    return 0


async def _preflight(root: Path) -> int:
    from kubefort.model.document import decode, encode
    from kubefort.model.hosts.spec import NodeSpec

    from kubefort_agent.features.preflight.registry import EARLY_CHECKS, preflight
    from kubefort_agent.system import Host

    os.environ["PATH"] = os.pathsep.join((*os.get_exec_path(), "/usr/sbin", "/sbin"))  # for matchpathcon; su omits them
    spec = decode(sys.stdin.buffer.read(), NodeSpec, "standard input")
    checks = await preflight(Host(root), spec, () if spec.artifacts else EARLY_CHECKS)
    sys.stdout.write(f"{encode(checks).decode()}\n")
    return 0


async def _health(root: Path) -> int:
    from kubefort.model.document import encode

    from kubefort_agent.core.components.probes import probes
    from kubefort_agent.core.reconcile.grace import GracePeriods
    from kubefort_agent.core.reconcile.spec_file import SpecFile
    from kubefort_agent.core.watchers.termination_log import TerminationLogs
    from kubefort_agent.features.health.host_checks import check_components
    from kubefort_agent.system import Host

    spec = SpecFile(Host(root).path(paths.SPEC)).spec
    conditions = await check_components(spec, probes(spec), root, GracePeriods(root)) if spec else ()
    if spec is not None:
        conditions = await TerminationLogs(root, first=0.0).add(spec, conditions)
    sys.stdout.write(f"{encode(conditions).decode()}\n")
    return 1 if any(condition.failed for condition in conditions) else 0


if __name__ == "__main__":
    sys.exit(main())
