"""kfctl: the entry point and the list of its commands."""

from __future__ import annotations

import atexit
import gc
import os
from pathlib import Path

import click
from kubefort.system import paths

from kfctl.cli.lazy_group import Program

COMMANDS = {
    "init": "Make a cluster; run on its first control-plane host.",
    "join": "Make this host a member of a cluster.",
    "adopt": "Take over a cluster that kubeadm made.",
    "token": "Tokens that let hosts join.",
    "status": "The cluster, its hosts, and what is being done.",
    "nodes": "The hosts, one per line.",
    "node": "A host's node: drain, label, taint, pause, remove, replace and more.",
    "events": "What happened on the hosts.",
    "logs": "What a component says, whatever runs it.",
    "vip": "The virtual IP: status, move, rotate-key.",
    "load-balancer": "What stands before the API servers: set.",
    "etcd": "etcd: rebuild, defragment, snapshot, restore.",
    "plan": "What differs from the desired state.",
    "apply": "Make the cluster what a changed cluster.yaml says.",
    "doctor": "What is wrong, why, and what to type.",
    "operation": "Operations: list, watch, pause, abort, resume.",
    "certs": "Certificates and keys: list, renew, rotate-ca and more.",
    "upgrade": "Upgrades of Kubernetes: plan, apply, status.",
    "self-upgrade": "Another version of Kubefort itself, host by host.",
    "config": "cluster.yaml: defaults, check, schema.",
    "bundle": "Kubernetes' binaries and images for hosts without internet.",
    "kubeconfig": "A kubeconfig for the cluster's administrator.",
    "convert": "Change how components run: static-pod, systemd, docker.",
    "restart": "Start a component anew, host by host.",
    "coordinator": "The coordinator itself: backup, restore, store, force-sync.",
    "operator": "Operators: list, revoke.",
    "reset": "Remove a host from the cluster and clean it.",
    "completion": "A script that completes kfctl's commands in a shell.",
    "version": "Versions of kfctl and of the coordinator.",
}


@click.group(cls=Program, lazy=COMMANDS, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--kfctl-config",
    type=click.Path(path_type=Path, dir_okay=False),
    default=paths.OPERATOR_CONFIG,
    envvar="KUBEFORT_CONFIG",
    show_default=True,
    show_envvar=True,
    help="The operator's identity and the coordinator's address.",
)
@click.pass_context
def cli(ctx: click.Context, kfctl_config: Path) -> None:
    """Make and run highly available Kubernetes clusters on bare Linux hosts."""
    ctx.obj = kfctl_config


def main() -> None:
    """Entry point of the program."""
    atexit.register(gc.freeze)  # else Python looks for garbage in all modules at the end: 50 ms
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # what gRPC logs, kfctl says better
    cli(prog_name="kfctl")
