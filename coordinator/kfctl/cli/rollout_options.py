"""Options for commands that drain nodes or roll a change out across hosts."""

from __future__ import annotations

import shlex

import click

from kfctl.cli.options import DURATION, F, Names


def drain_options(function: F) -> F:
    """Add the options that control how a node is drained."""
    options = (
        click.option(
            "--drain-timeout",
            type=DURATION,
            default="10m",
            show_default=True,
            help="How long to wait for the pods on a node to be evicted.",
        ),
        click.option(
            "--on-drain-timeout",
            type=click.Choice(["stop", "delete", "ignore"]),
            default="stop",
            show_default=True,
            help="What to do if pods remain after --drain-timeout: stop the operation, delete the pods despite "
            "their PodDisruptionBudgets, or ignore them and continue.",
        ),
        click.option(
            "--delete-emptydir-data",
            is_flag=True,
            help="Also evict pods that use emptyDir volumes. The data in those volumes is deleted.",
        ),
        click.option(
            "--delete-unmanaged-pods",
            is_flag=True,
            help="Also evict pods that have no controller. These pods are not recreated.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def gate_options(function: F) -> F:
    """Add the options for the health gate, which the cluster must pass before a rollout moves to the next host."""
    options = (
        click.option(
            "--min-healthy-time",
            type=DURATION,
            default="2s",
            show_default=True,
            help="How long the cluster must stay healthy before the next host starts.",
        ),
        click.option(
            "--gate-timeout",
            type=DURATION,
            default="10m",
            show_default=True,
            help="Pause the rollout if the health checks between hosts do not pass within this time.",
        ),
        click.option(
            "--ignore-gates",
            type=Names(),
            default="",
            metavar="NAME,...",
            help="Health checks to skip between hosts: nodes (all Ready), etcd (all members healthy), pods "
            "(workloads ready), errors (API server error rate).",
        ),
        click.option(
            "--gate-command",
            type=shlex.split,
            default="",
            metavar="COMMAND",
            help="Additional health check that must exit with 0 between hosts. It runs on the coordinator's host, "
            "without a shell.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function


def order_options(function: F) -> F:
    """Add the options that control the order and schedule of a rollout."""
    options = (
        click.option(
            "--canary",
            type=Names(),
            default="",
            metavar="HOST,...",
            help="Workers that go before the other workers. Accepts patterns such as 'rack-a-*'.",
        ),
        click.option(
            "--soak",
            type=DURATION,
            default=0.0,
            help="How long the cluster must stay healthy after the canaries. Defaults to no extra wait.",
        ),
        click.option(
            "--group",
            "groups",
            type=Names(),
            multiple=True,
            metavar="HOST,...",
            help="Workers that go after the canaries. Repeat for further groups.",
        ),
        click.option(
            "--window",
            "windows",
            multiple=True,
            metavar="WINDOW",
            help='Start on a host only in this maintenance window, such as "Sat,Sun 22:00-04:00", in the '
            "coordinator's time zone. Can be repeated.",
        ),
    )
    for option in reversed(options):
        function = option(function)
    return function
