"""The entry point of kfctl and the list of its commands.

The options and help of a command NAME are in kfctl.commands.NAME, which is imported only when it is needed. Commands
with several steps have them in kfctl.actions.
"""

import atexit
import gc
import os
from pathlib import Path

import click
from kubefort import __version__
from kubefort.system import paths

from kfctl.cli import contexts
from kfctl.cli.lazy_group import LazyGroup

# Heading -> command -> summary. The summaries repeat the docstrings so that `kfctl --help` imports no command.
SECTIONS = {
    "Cluster setup": {
        "init": "Create a cluster on the first control-plane host.",
        "join": "Join this host to a cluster.",
        "adopt": "Take over a cluster that kubeadm created.",
        "hand-back": "Leave the cluster running without Kubefort, for kubeadm.",
        "token": "Manage join tokens.",
        "kubeconfig": "Generate a kubeconfig for an administrator or a user.",
        "config": "Create, view, edit and validate cluster.yaml files.",
        "bundle": "Manage bundles of Kubernetes binaries and images.",
    },
    "Inspect and troubleshoot": {
        "status": "Show the health of the cluster.",
        "doctor": "Diagnose problems and suggest fixes.",
        "dashboard": "Show the cluster live in a browser.",
        "logs": "Print the logs of a cluster component.",
        "events": "Show events from the cluster's hosts.",
        "metrics": "Set up monitoring with Prometheus.",
        "support-bundle": "Collect state, logs and facts in one archive.",
        "plan": "Show drift, or preview a changed cluster.yaml.",
        "operation": "List, watch, pause, resume or abort operations.",
    },
    "Change the cluster": {
        "apply": "Apply a changed cluster.yaml to the running cluster.",
        "upgrade": "Upgrade or roll back Kubernetes.",
        "self-upgrade": "Upgrade Kubefort itself on every host.",
        "restart": "Restart a component in a rollout.",
        "shutdown": "Stop the whole cluster and power off every host.",
        "vip": "Inspect or move the virtual IP of the API servers.",
    },
    "Nodes": {
        "nodes": "List the cluster's hosts.",
        "node": "Drain, label, pause, reboot, fence or remove a node.",
        "address": "Move a host or the whole cluster to new IP addresses.",
        "reset": "Clean up this host without contacting its cluster.",
    },
    "etcd and recovery": {
        "backup": "Save an encrypted backup of the cluster.",
        "restore": "Find out what the cluster has lost, and restore it.",
        "coordinator": "Recover from a failure that leaves no coordinator as the leader.",
        "etcd": "Maintain etcd and manage its snapshots.",
        "accept-data": "Accept that data is lost, and go on without it.",
    },
    "Security": {
        "certs": "Manage certificates and keys.",
        "verify": "Verify the files of a bundle or a Kubefort release.",
        "operator": "Manage who can use kfctl.",
        "audit": "Show who changed the cluster or received a credential.",
    },
    "Other": {
        "completion": "Print a shell completion script.",
        "version": "Print the kfctl, coordinator and Kubernetes versions.",
    },
}


def _choose_configuration(ctx: click.Context) -> None:
    """Give the command that is about to run its configuration, and name the cluster if the command may change it."""
    root = ctx.find_root()
    command = ctx.command_path.removeprefix(f"{root.command_path} ")
    flags = contexts.ConfigFlags(root.params["context"], root.params["kfctl_config"])
    chosen = contexts.choose(flags, command, ctx.params)
    if chosen is None:
        return
    ctx.obj = chosen.path  # commands receive it with click.pass_obj
    root.with_resource(contexts.using(chosen))
    changes_cluster = "dry_run" in ctx.params and command not in contexts.FOR_NEW_ACCESS  # see options.mutating
    if changes_cluster and chosen.is_one_of_several:
        click.echo(f"Cluster: {chosen.label}", err=True)


def _print_version(ctx: click.Context, _option: click.Parameter, is_requested: object) -> None:
    if not is_requested or ctx.resilient_parsing:
        return
    click.echo(f"kfctl {__version__}")
    ctx.exit()


@click.group(
    cls=LazyGroup,
    sections=SECTIONS,
    before_command=_choose_configuration,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
    epilog='Run "kfctl COMMAND --help" for more information about a command.',
)
@click.option(
    "--context",
    metavar="NAME",
    shell_complete=lambda _context, _option, prefix: [name for name in contexts.names() if name.startswith(prefix)],
    help="Cluster to use. Its configuration is ~/.config/kubefort/NAME.json. Defaults to KUBEFORT_CONTEXT. Without "
    "either, root uses the cluster of this host, and other users their only context.",
)
@click.option(
    "--kfctl-config",
    type=click.Path(path_type=Path, dir_okay=False),
    help="File with the coordinator's address and your client certificate, instead of a context. Defaults to "
    f"KUBEFORT_CONFIG. `kfctl init` creates {paths.OPERATOR_CONFIG}.",
)
@click.option("--version", is_flag=True, is_eager=True, expose_value=False, hidden=True, callback=_print_version)
def cli(context: str | None, kfctl_config: Path | None) -> None:
    """Create and operate highly available Kubernetes clusters on Linux hosts.

    kfctl sends requests to the coordinator, a service that stores the cluster's desired state and rolls out changes. An
    agent on every host applies that state and repairs drift.
    """
    # _choose_configuration reads the flags, once the command and its arguments are known.


def main() -> None:
    """Run kfctl."""
    # Imports create no garbage, but would cause dozens of collections.
    gc.set_threshold(100_000)
    # Skip the garbage collection at exit, which takes 50 ms.
    atexit.register(gc.freeze)
    # kfctl reports connection errors itself.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    cli(prog_name="kfctl")
