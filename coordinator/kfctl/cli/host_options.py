"""The arguments and options with which `status`, `nodes` and `doctor` select hosts."""

from collections.abc import Callable
from typing import Any

import click
from kubefort.errors import Refused
lazy from kubefort.model.reports import selector
lazy from kubefort.model.reports.fleet import HostQuery
lazy from kubefort.model.reports.overview import Overview

STATES = (
    "NotReady",
    "Unreachable",
    "HeldOff",
    "Fenced",
    "Off",
    "Rebooting",
    "Unknown",
    "Converging",
    "NotJoined",
    "Paused",
    "Ready",
)


def host_selectors[F: Callable[..., Any]](command: F) -> F:
    """Add the parameters `names`, `selector` and `role`."""
    role_option = click.option(
        "--role", type=click.Choice(["control-plane", "worker"]), help="Select hosts with this role."
    )
    selector_option = click.option(
        "--selector",
        "-l",
        default="",
        metavar="SELECTOR",
        help="Select hosts by their labels (see `kfctl node label`), such as 'disk=ssd,zone in (a,b)'.",
    )
    names_argument = click.argument("names", metavar="[HOST]...", nargs=-1)
    return names_argument(selector_option(role_option(command)))


state_option = click.option(
    "--status",
    "states",
    type=click.Choice(STATES, case_sensitive=False),
    multiple=True,
    metavar="STATUS",
    help=f"Select hosts with this status: {', '.join(STATES)}. Can be repeated.",
)


def query_of(role: Any, **fields: Any) -> HostQuery:
    """Return the query for these parameters. Raises InvalidInput for a bad label selector."""
    query = HostQuery(role=role or "", **fields)
    selector.parse(query.selector)  # only to raise for a bad selector
    return query


def require_found(overview: Overview) -> None:
    """Raise Refused if the query named a host that does not exist."""
    if overview.summary.not_found:
        raise Refused(f"host {', '.join(overview.summary.not_found)} not found", "run `kfctl nodes` to list the hosts")
