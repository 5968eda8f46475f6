"""The command line of kubefort-agent."""

import argparse
import gc
import sys
from pathlib import Path
lazy import asyncio

from kubefort import __version__
from kubefort.errors import KubefortError
lazy from kubefort.model.document import decode, encode
lazy from kubefort.model.hosts.spec import NodeSpec
lazy from kubefort.model.hosts.status import Condition
lazy from kubefort.system import log, paths

lazy from kubefort_agent import desired, wait_for_disks, wait_for_etcd
lazy from kubefort_agent.agent import Agent
lazy from kubefort_agent.core.components.probes import probes
lazy from kubefort_agent.core.reconcile.converge import observe
lazy from kubefort_agent.core.reconcile.grace import GracePeriods
lazy from kubefort_agent.core.reconcile.ledger import Ledger
lazy from kubefort_agent.core.reconcile.spec_file import SpecFile
lazy from kubefort_agent.core.watchers.termination_log import TerminationLogs
lazy from kubefort_agent.features.hand_back import saved_routes
lazy from kubefort_agent.features.health.host_checks import check_components
lazy from kubefort_agent.features.logs import support
lazy from kubefort_agent.features.preflight.registry import EARLY_CHECKS, preflight
lazy from kubefort_agent.system import Host, facts, memory
lazy from kubefort_agent.system.loop_thread import DaemonThreads

EXIT_DIFFERS = 3
"""The exit code of `plan` if the host differs from its desired state."""
THREAD_SWITCH_INTERVAL_S = 0.0005
"""After each system call, the reconciler's thread waits up to this long for a busy watcher's thread."""

# Command → (summary, details). Each command imports only what it needs, because units run some at every boot.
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
    "wait-for-etcd": (
        "Wait until the etcd members that start before this host's respond.",
        "kubefort-stagger.service runs this command at boot. It waits at most 15 seconds for each earlier member.",
    ),
    "save-routes": (
        "Write a unit that restores this host's pod routes at boot, without the agent.",
        "The package runs this command when it is removed. An agent that runs again deletes the unit.",
    ),
    "version": ("Print the agent version.", ""),
}


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    main_parser = argparse.ArgumentParser(
        prog="kubefort-agent",
        description="Keep this host in the desired state that the Kubefort coordinator sends. "
        "To operate the cluster, use kfctl.",
    )
    main_parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}", help=argparse.SUPPRESS)
    main_parser.add_argument(
        "--log-level",
        default="info",
        choices=("debug", "info", "warning", "error"),
        help="Minimum level of log messages (default: %(default)s).",
    )
    main_parser.add_argument("--root", type=Path, default=Path("/"), help=argparse.SUPPRESS)
    commands = main_parser.add_subparsers(dest="command", required=True, title="commands", metavar="COMMAND")
    for name, (summary, details) in COMMANDS.items():
        command = commands.add_parser(name, help=summary, description=f"{summary} {details}")
        if name == "support":
            command.add_argument("--since", type=float, default=0.0, help="Unix time of the oldest log lines.")
            command.add_argument("--tail", type=int, default=5000, help="Maximum number of lines of each log.")
        if name == "wait-for-disks":
            services = ("agent", "coordinator", "containerd", "docker", "etcd", "kubelet")
            command.add_argument("service", choices=services, metavar="SERVICE", help="One of %(choices)s.")
        if name == "wait-for-etcd":
            command.add_argument("address", metavar="ADDRESS", help="IP address of this host.")
            command.add_argument("members", nargs="+", metavar="MEMBER", help="IP addresses in the order of starting.")
    return main_parser


def main(arguments: list[str] | None = None) -> int:
    """Run a kubefort-agent command and return its exit code."""
    main_parser = parser()
    options = main_parser.parse_args(arguments)
    if options.command == "version":
        sys.stdout.write(f"kubefort-agent {__version__}\n")
        return 0
    if options.command == "wait-for-disks":
        return wait_for_disks.wait(options.service, options.root)
    if options.command == "wait-for-etcd":
        if options.address not in options.members:
            main_parser.error(f"{options.address} is not one of the members {' '.join(options.members)}")
        wait_for_etcd.wait(options.address, options.members, options.root)
        return 0

    try:
        return _run_async_command(options)
    except KubefortError as error:
        sys.stderr.write(f"kubefort-agent: {error}\n")
        return 1
    except PermissionError as error:
        sys.stderr.write(
            f"kubefort-agent: {error}\nRun this command as root: `sudo kubefort-agent {options.command}`.\n"
        )
        return 1


def _run_async_command(options: argparse.Namespace) -> int:
    log.setup(options.log_level)
    if options.command == "support":
        return asyncio.run(_support(options.root, options.since, options.tail))
    commands = {"run": _run, "plan": _plan, "health": _health, "preflight": _preflight, "save-routes": _save_routes}
    command = commands[options.command]
    return asyncio.run(command(options.root))


async def _run(root: Path) -> int:
    """Run the agent until it is stopped."""
    memory.limit_arenas()
    asyncio.get_running_loop().set_default_executor(DaemonThreads())
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)
    gc.disable()  # the next line imports the modules, which stay anyway, and each collection would visit them all
    agent = Agent(desired.DESIRED, preflight, root)
    gc.freeze()
    gc.enable()
    await agent.run()
    return 0


async def _plan(root: Path) -> int:
    """Print how the host differs from its stored spec."""
    host = Host(root)
    spec = SpecFile(host.path(paths.SPEC)).spec
    if spec is None:
        sys.stdout.write("This host has not received a desired state yet.\n")
        return 0
    resources = desired.resources(spec, await facts.gather(root))
    ledger = Ledger(host.path(paths.LEDGER), desired.DESIRED.undo_steps)
    outcome = await observe(host, resources, ledger)
    for difference in outcome.pending:
        sys.stdout.write(f"{difference.message}\n")
    if outcome.in_sync:
        sys.stdout.write("No changes.\n")
        return 0
    sys.stdout.write(f"{len(outcome.pending)} differences.\n")
    return EXIT_DIFFERS


async def _save_routes(root: Path) -> int:
    """Save the pod routes of a host that is still a member. One without a ledger has none, or was handed back."""
    host = Host(root)
    spec = SpecFile(host.path(paths.SPEC)).spec
    ledger = Ledger(host.path(paths.LEDGER), desired.DESIRED.undo_steps)
    if spec is not None and len(ledger) > 0 and await saved_routes.save(host, spec):
        sys.stdout.write(f"kubefort: {saved_routes.UNIT} restores this host's pod routes at boot.\n")
    return 0


async def _support(root: Path, since: float, tail: int) -> int:
    await support.write(root, since, tail)
    return 0


async def _preflight(root: Path) -> int:
    """Print the findings of the preflight checks for the spec on standard input."""
    spec = decode(sys.stdin.buffer.read(), NodeSpec, "standard input")
    checks = await preflight(Host(root), spec, () if spec.artifacts else EARLY_CHECKS)
    sys.stdout.write(f"{encode(checks).decode()}\n")
    return 0


async def _health(root: Path) -> int:
    """Probe the components of the stored spec once, and print their conditions. Without a spec, there are none."""
    spec = SpecFile(Host(root).path(paths.SPEC)).spec
    conditions: tuple[Condition, ...] = ()
    if spec is not None:
        conditions = await check_components(spec, probes(spec), root, GracePeriods(root))
        conditions = await TerminationLogs(root, first_read_after_s=0.0).add(spec, conditions)
    sys.stdout.write(f"{encode(conditions).decode()}\n")
    return 1 if any(condition.failed for condition in conditions) else 0


if __name__ == "__main__":
    sys.exit(main())
