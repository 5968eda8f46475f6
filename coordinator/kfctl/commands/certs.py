"""kfctl certs: manage certificates and keys."""

import functools
from pathlib import Path
from typing import Literal

import click
from click.core import ParameterSource
from kubefort.model.settings.keys import STEPS, Key
from kubefort.model.settings.rollout_defaults import TOKEN_REFRESH_S
lazy from kubefort.model.operations import operation
lazy from kubefort.model.operations.operation import ImportArguments, RenewArguments, RolloutOptions
lazy from kubefort.model.reports.fleet import NO_HOSTS, HostQuery
lazy from kubefort.system import files

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    confirm,
    mutating,
    operation_options,
    output_option,
    run,
)
from kfctl.cli.rollout_options import duration_option, rollout_options, selector_option
lazy from kfctl.actions.hosts.selection import select_hosts
lazy from kfctl.actions.operation import perform
lazy from kfctl.api.client import call
lazy from kfctl.output.certificates import page, read, rows
lazy from kfctl.output.formatting import columns, echo_json

CA_NAMES: tuple[Key, ...] = ("kubernetes", "etcd", "front-proxy")
KEYS = ("ca", "sa-key", "encryption-key", "snapshot-key", "fleet-ca", "vip-key")
_ROLLED_OUT_KEYS = ("ca", "sa-key", "encryption-key")
"""The keys that rotate in three steps, each of which is a rollout."""
_KEYS_BY_PARAMETER = {
    "cas": ("ca",),
    "restart_workloads": ("ca",),
    "grace_period": ("sa-key",),
    "until": (*_ROLLED_OUT_KEYS, "fleet-ca"),
    "key": KEYS,
    "timeout": KEYS,
    "yes": KEYS,
    "dry_run": KEYS,
    "output": KEYS,
}
"""The keys to which each parameter of `kfctl certs rotate` applies. Those not listed are the flags of a rollout."""


@click.group()
def command() -> None:
    """Manage certificates and keys."""


@command.command("list")
@click.option(
    "--host", "hosts", multiple=True, metavar="HOST", help="Show only the certificates on this host. Can be repeated."
)
@output_option
@click.pass_obj
def list_(config: Path, hosts: tuple[str, ...], output: Output) -> None:
    """List certificates and their expiration dates.

    For every certificate on every host, the output also shows the CA that signed it and whether the component is
    serving the current certificate. The fleet CA, which belongs to no host, is listed unless you use --host.

    \b
    Examples:
      # List all certificates
      kfctl certs list
      # List the certificates on one host
      kfctl certs list --host cp1
    """
    overview = call(config, lambda client: client.overview(HostQuery(names=hosts)))
    certificates = rows(overview, hosts)
    if output == "json":
        echo_json([{"host": host, "certificate": certificate} for host, certificate in certificates])
    else:
        click.echo(page(certificates, overview.time))


@command.command()
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Renew only on this host. Can be repeated. Defaults to all control-plane hosts.",
)
@selector_option
@rollout_options
@operation_options("30m")
@click.pass_obj
def renew(
    config: Path,
    *,
    hosts: tuple[str, ...],
    selector: str | None,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Renew certificates now.

    Hosts get new keys and certificates one at a time. The next host starts when the previous one serves its new
    certificates and the cluster is no worse than at the start.

    You rarely need this command: certificates renew automatically in the last third of their lifetime.

    \b
    Examples:
      # Renew the certificates on all control-plane hosts
      kfctl certs renew
      # Renew the certificates on one host
      kfctl certs renew --host cp1
    """
    hosts = run(select_hosts(config, hosts, selector, role="control-plane"))
    arguments = rollout.applied_to(RenewArguments(hosts=hosts))
    run(perform(config, "renew", arguments, timeout, output, dry_run=dry_run))


@command.command()
@click.option(
    "--output-dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Write each CSR to DIR/CA/NAME.csr.",
)
@output_option
@click.pass_obj
def csr(config: Path, output_dir: Path | None, output: Output) -> None:
    """List or export the CSRs for an external CA to sign.

    This command applies only to clusters that use an external CA. The coordinator has already checked that each
    certificate signing request (CSR) asks only for the names that its host is allowed to use.

    Sign the CSRs, keeping the requested extensions. Then run `kfctl certs import`.

    \b
    Examples:
      # Export the pending CSRs
      kfctl certs csr --output-dir /root/csrs
    """
    requests = call(config, lambda client: client.overview(NO_HOSTS)).csrs
    if output_dir is not None:
        for request in requests:
            files.write(output_dir.absolute() / request.ca / f"{request.name}.csr", request.csr)
    if output == "json":
        echo_json(requests)
    elif requests:
        rows = [(request.name, request.ca) for request in requests]
        click.echo(columns([("NAME", "CA"), *rows]))
        click.echo("\nSign these CSRs, keeping the requested extensions. Then run: kfctl certs import FILE...")
    else:
        click.echo("No pending CSRs.")


@command.command("import")
@click.argument("paths", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@mutating()
@output_option
@click.pass_obj
def import_(config: Path, *, paths: tuple[Path, ...], dry_run: bool, output: Output) -> None:
    """Import certificates signed by an external CA.

    Each FILE is a PEM certificate for a CSR from `kfctl certs csr`. If any certificate is invalid, none is imported.
    Hosts that are waiting for these certificates continue automatically.

    \b
    Examples:
      # Import a signed certificate
      kfctl certs import /root/signed/cp1.apiserver.crt
    """
    arguments = ImportArguments({str(path): read(path) for path in paths})
    run(perform(config, "import-certificates", arguments, 60.0, output, dry_run=dry_run))


@command.command()
@click.argument("key", type=click.Choice(KEYS))
@click.option(
    "--until",
    type=click.Choice(STEPS[1:]),  # the first, "", stands for no rotation
    default="drop",
    show_default=True,
    help="Stop after this step. To finish the rotation, run the command again without this flag.",
)
@click.option(
    "--ca",
    "cas",
    type=click.Choice(CA_NAMES),
    multiple=True,
    help="For ca: rotate only this CA. Can be repeated. Defaults to all three.",
)
@click.option(
    "--restart-workloads/--no-restart-workloads",
    default=True,
    show_default=True,
    help="For ca: restart all Deployments, StatefulSets and DaemonSets after the accept step, so that their pods "
    "load the new CA. If you turn this off, restart them yourself.",
)
@duration_option(
    "--grace-period", TOKEN_REFRESH_S, "For sa-key: how long tokens of the old key remain valid after the use step."
)
@rollout_options
@operation_options("6h", yes=SKIP_PROMPT)
@click.pass_context
def rotate(
    context: click.Context,
    *,
    key: str,
    until: Literal["accept", "use", "drop"],
    cas: tuple[Key, ...],
    restart_workloads: bool,
    grace_period: float,
    rollout: RolloutOptions,
    timeout: float,
    yes: bool,
    dry_run: bool,
    output: Output,
) -> None:
    """Rotate a certificate authority (CA) or a key.

    The cluster stays in service. The keys ca, sa-key and encryption-key rotate in three steps, and each step rolls out
    to every host before the next one starts: accept (both keys are trusted), use (the new key signs or encrypts) and
    drop (the old key is no longer trusted). The flags of a rollout apply only to these keys.

    \b
    ca              The CAs of Kubernetes, etcd and the front proxy. Replace
                    distributed kubeconfig files twice with `kfctl kubeconfig`:
                    after the accept step, and again after the use step.
    sa-key          The service account signing key. The kubelet refreshes the
                    tokens of pods during --grace-period; increase it if they
                    last longer than an hour. Copied tokens stop working.
    encryption-key  The key that encrypts Secrets in etcd. The old key can
                    still decrypt a restored etcd snapshot.
    snapshot-key    The key that encrypts future etcd snapshots. Earlier ones
                    stay readable. Take a new backup right afterwards.
    fleet-ca        The CA of the coordinator, agents and operators, in the
                    steps use and drop. It waits for every host that is not
                    revoked. The drop step deletes all join tokens, and locks
                    out each kfctl.json that was not used after the use step.
    vip-key         The keys that authenticate VRRP advertisements, which also
                    rotate every 30 days. It turns authentication on, and needs
                    every host that may hold an address.

    \b
    Examples:
      # Start the rotation of the CAs, then distribute new kubeconfig files
      kfctl certs rotate ca --until accept
      # Switch to the new CAs, then distribute new kubeconfig files again
      kfctl certs rotate ca --until use
      # Finish the rotation
      kfctl certs rotate ca
      # Invalidate a compromised key at once, then restart the pods that use the API
      kfctl certs rotate sa-key --grace-period 1s --ignore-gates pods
      # Start the rotation, then ask every operator to run any kfctl command
      kfctl certs rotate fleet-ca --until use
    """
    _require_applicable_flags(context, key)
    start = functools.partial(perform, context.obj, timeout=timeout, dry_run=dry_run, output=output)
    ask = None if yes or dry_run else confirm
    if key == "vip-key":
        run(start("vip-rotate-key", operation.VipRotateKeyArguments()))
    elif key == "snapshot-key":
        run(start("rotate-snapshot-key", operation.RotateSnapshotKeyArguments(), ask=ask))
    elif key == "fleet-ca":
        if until == "accept":
            raise click.UsageError("the rotation of fleet-ca has only the steps use and drop")
        # Only the drop step can lock anyone out, so only it asks.
        run(start("rotate-fleet-ca", operation.RotateFleetCAArguments(until), ask=ask if until == "drop" else None))
    else:
        if key == "ca":
            selected_cas = tuple(name for name in CA_NAMES if name in cas) if cas else CA_NAMES
            arguments = operation.RotateArguments(selected_cas, until, pods="restart" if restart_workloads else "leave")
        elif key == "sa-key":
            arguments = operation.RotateArguments(
                ("service-account",), until, pods="leave", token_refresh_s=grace_period
            )
        else:
            arguments = operation.RotateArguments(("encryption",), until, pods="leave")
        run(start("rotate", rollout.applied_to(arguments)))


def _require_applicable_flags(context: click.Context, key: str) -> None:
    """Raise a usage error if the command line has a flag that does not apply to `key`."""
    for parameter in context.command.params:
        name = parameter.name or ""
        applicable_keys = _KEYS_BY_PARAMETER.get(name, _ROLLED_OUT_KEYS)
        is_given = context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        if is_given and key not in applicable_keys:
            raise click.UsageError(f"{parameter.opts[0]} applies only to {', '.join(applicable_keys)}")
