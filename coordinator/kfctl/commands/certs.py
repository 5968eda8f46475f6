"""kfctl certs: manage certificates and keys."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import click
from kubefort.model.keys import STEPS, Key
from kubefort.model.rollout_defaults import TOKEN_REFRESH_S

from kfctl.cli.options import (
    SKIP_PROMPT,
    Output,
    config_of,
    confirm,
    mutating,
    output_option,
    run,
    timeout_option,
)
from kfctl.cli.rollout_options import duration_option, rollout_options

if TYPE_CHECKING:
    from kubefort.model.operation import RolloutOptions

F = TypeVar("F", bound=Callable[..., Any])
CA_NAMES: tuple[Key, ...] = ("kubernetes", "etcd", "front-proxy")


def until_option(function: F) -> F:
    """Add --until, the last step of a key rotation to run."""
    return click.option(
        "--until",
        type=click.Choice(STEPS[1:]),
        default="drop",
        show_default=True,
        help="Stop after this step. To finish the rotation, run the command again without this flag.",
    )(function)


@click.group()
def command() -> None:
    """Manage certificates and keys."""


@command.command("list")
@click.option(
    "--host", "hosts", multiple=True, metavar="HOST", help="Show only the certificates on this host. Can be repeated."
)
@output_option
@click.pass_context
def list_(context: click.Context, hosts: tuple[str, ...], output: Output) -> None:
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
    from kubefort.model.fleet import HostQuery

    from kfctl.api.client import call
    from kfctl.output.certificates import page, rows
    from kfctl.output.formatting import echo_json

    overview = call(config_of(context), lambda client: client.overview(HostQuery(names=hosts)))
    found = rows(overview, hosts)
    if output == "json":
        echo_json([{"host": host, "certificate": each} for host, each in found])
    else:
        click.echo(page(found, overview.time))


@command.command()
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Renew only on this host. Can be repeated. Defaults to all control-plane hosts.",
)
@rollout_options
@timeout_option("30m")
@mutating()
@output_option
@click.pass_context
def renew(
    context: click.Context,
    hosts: tuple[str, ...],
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
    from kubefort.model.operation import RenewArguments

    from kfctl.actions.operation import perform

    arguments = rollout.applied_to(RenewArguments(hosts=hosts))
    run(perform(config_of(context), "renew", arguments, timeout, dry_run, output))


@command.command()
@click.option(
    "--output-dir",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Write each CSR to DIR/CA/NAME.csr.",
)
@output_option
@click.pass_context
def csr(context: click.Context, output_dir: Path | None, output: Output) -> None:
    """List or export the CSRs for an external CA to sign.

    This command applies only to clusters that use an external CA. The coordinator has already checked that each
    certificate signing request (CSR) asks only for the names that its host is allowed to use.

    Sign the CSRs, keeping the requested extensions. Then run `kfctl certs import`.

    \b
    Examples:
      # Export the pending CSRs
      kfctl certs csr --output-dir /root/csrs
    """
    from kubefort.model.fleet import NO_HOSTS
    from kubefort.system import files

    from kfctl.api.client import call
    from kfctl.output.formatting import columns, echo_json

    found = call(config_of(context), lambda client: client.overview(NO_HOSTS)).csrs
    if output_dir is not None:
        for each in found:
            files.write(output_dir.absolute() / each.ca / f"{each.name}.csr", each.csr)
    if output == "json":
        echo_json(found)
    elif found:
        click.echo(columns([("NAME", "CA"), *((each.name, each.ca) for each in found)]))
        click.echo("\nSign these CSRs, keeping the requested extensions. Then run: kfctl certs import FILE...")
    else:
        click.echo("No pending CSRs.")


@command.command("import")
@click.argument("paths", metavar="FILE...", nargs=-1, required=True, type=click.Path(path_type=Path))
@mutating()
@output_option
@click.pass_context
def import_(context: click.Context, paths: tuple[Path, ...], dry_run: bool, output: Output) -> None:
    """Import certificates signed by an external CA.

    Each FILE is a PEM certificate for a CSR from `kfctl certs csr`. If any certificate is invalid, none is imported.
    Hosts that are waiting for these certificates continue automatically.

    \b
    Examples:
      # Import a signed certificate
      kfctl certs import /root/signed/cp1.apiserver.crt
    """
    from kubefort.model.operation import ImportArguments

    from kfctl.actions.operation import perform
    from kfctl.output.certificates import read

    arguments = ImportArguments({str(path): read(path) for path in paths})
    run(perform(config_of(context), "import-certificates", arguments, 60.0, dry_run, output))


@command.command("rotate-ca")
@click.option(
    "--ca",
    "cas",
    type=click.Choice(CA_NAMES),
    multiple=True,
    help="Rotate only this CA. Can be repeated. Defaults to all three.",
)
@until_option
@click.option(
    "--restart-workloads/--no-restart-workloads",
    default=True,
    show_default=True,
    help="Restart all Deployments, StatefulSets and DaemonSets after the accept step, so that their pods "
    "load the new CA. If you turn this off, restart them yourself.",
)
@rollout_options
@timeout_option("6h")
@mutating()
@output_option
@click.pass_context
def rotate_ca(
    context: click.Context,
    cas: tuple[Key, ...],
    until: str,
    restart_workloads: bool,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Rotate the cluster's certificate authorities (CAs).

    The cluster stays in service. The rotation has three steps, and each step rolls out to every host before the next
    one starts:

    \b
    accept  Components trust both the old and the new CA.
    use     All certificates are reissued by the new CA.
    drop    Components stop trusting the old CA.

    Kubeconfig files that you have distributed stop working during the rotation. To keep access, replace them twice with
    `kfctl kubeconfig`: after the accept step, so that they trust the new CA, and again after the use step, so that
    their client certificates come from the new CA.

    \b
    Examples:
      # Start the rotation, then distribute new kubeconfig files
      kfctl certs rotate-ca --until accept
      # Switch to the new CA, then distribute new kubeconfig files again
      kfctl certs rotate-ca --until use
      # Finish the rotation
      kfctl certs rotate-ca
      # Rotate only the etcd CA
      kfctl certs rotate-ca --ca etcd
      # Rotate on a tenth of the workers at a time
      kfctl certs rotate-ca --max-unavailable 10%
    """
    selected = tuple(name for name in CA_NAMES if name in cas) or CA_NAMES
    _rotate(context, selected, until, "restart" if restart_workloads else "leave", rollout, timeout, dry_run, output)


@command.command("rotate-sa-key")
@until_option
@duration_option(
    "--grace-period", TOKEN_REFRESH_S, "How long tokens signed with the old key remain valid after the use step."
)
@rollout_options
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def rotate_sa_key(
    context: click.Context,
    until: str,
    grace_period: float,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
) -> None:
    """Rotate the service account signing key.

    The cluster stays in service. The rotation has three steps and takes more than an hour with the default grace
    period:

    \b
    accept  API servers accept tokens signed with the old or the new key.
    use     New tokens are signed with the new key.
    drop    After the grace period, the old key is no longer accepted.

    The kubelet refreshes the tokens of pods during the grace period. Tokens that you have copied out of Secrets stop
    working.

    If pods request tokens that last longer than an hour, increase --grace-period and --timeout. If the key is
    compromised, shorten --grace-period, and afterwards restart the pods that use the API.

    \b
    Examples:
      # Rotate the key
      kfctl certs rotate-sa-key
      # Invalidate a compromised key as soon as possible
      kfctl certs rotate-sa-key --grace-period 1s --ignore-gates pods
    """
    _rotate(
        context, ("service-account",), until, "leave", rollout, timeout, dry_run, output, token_refresh_s=grace_period
    )


@command.command("rotate-encryption-key")
@until_option
@rollout_options
@timeout_option("4h")
@mutating()
@output_option
@click.pass_context
def rotate_encryption_key(
    context: click.Context, until: str, rollout: RolloutOptions, timeout: float, dry_run: bool, output: Output
) -> None:
    """Rotate the key that encrypts Secrets in etcd.

    The cluster stays in service. The rotation has three steps:

    \b
    accept  API servers can decrypt with the old or the new key.
    use     Every Secret is re-encrypted with the new key.
    drop    The old key is retired. It can still decrypt a restored etcd snapshot.

    \b
    Examples:
      # Rotate the key
      kfctl certs rotate-encryption-key
    """
    _rotate(context, ("encryption",), until, "leave", rollout, timeout, dry_run, output)


@command.command("rotate-snapshot-key")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def rotate_snapshot_key(context: click.Context, yes: bool, dry_run: bool, output: Output) -> None:
    """Rotate the key that encrypts etcd snapshots.

    Future snapshots are encrypted with a new key. The coordinator keeps the earlier keys, so existing snapshots stay
    readable. They also stay readable for anyone who has an earlier key.

    Back up the coordinator right afterwards, because no earlier backup can decrypt the new snapshots.

    \b
    Examples:
      # Rotate the key
      kfctl certs rotate-snapshot-key
    """
    from kubefort.model.operation import RotateSnapshotKeyArguments

    from kfctl.actions.operation import perform

    ask = None if yes or dry_run else confirm
    run(perform(config_of(context), "rotate-snapshot-key", RotateSnapshotKeyArguments(), 60.0, dry_run, output, ask))


@command.command("rotate-fleet-ca")
@click.option(
    "--until",
    type=click.Choice(STEPS[2:]),
    default="drop",
    show_default=True,
    help="Stop after this step. To finish the rotation, run the command again without this flag.",
)
@timeout_option("1h")
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_context
def rotate_fleet_ca(
    context: click.Context, until: Literal["use", "drop"], timeout: float, yes: bool, dry_run: bool, output: Output
) -> None:
    """Rotate the CA of the coordinator, agents and operators.

    Kubernetes is not affected, and no component restarts. The rotation has two steps:

    \b
    use   Agents and operators trust both CAs, and get a new key and certificate.
    drop  The coordinator switches to the new CA, and the old CA is no longer trusted.

    The rotation waits for every host. To continue without one, run `kfctl node revoke`, and readmit the host later.

    A kfctl.json is renewed when it is used between the two steps. Those that were not stop working at the drop step,
    which also deletes all join tokens.

    \b
    Examples:
      # Start the rotation, then ask every operator to run any kfctl command
      kfctl certs rotate-fleet-ca --until use
      # Finish the rotation
      kfctl certs rotate-fleet-ca
    """
    from kubefort.model.operation import RotateFleetCAArguments

    from kfctl.actions.operation import perform

    ask = None if yes or dry_run or until == "use" else confirm
    run(perform(config_of(context), "rotate-fleet-ca", RotateFleetCAArguments(until), timeout, dry_run, output, ask))


def _rotate(
    context: click.Context,
    keys: tuple[Key, ...],
    until: str,
    pods: str,
    rollout: RolloutOptions,
    timeout: float,
    dry_run: bool,
    output: Output,
    **overrides: float,
) -> None:
    from kubefort.model.operation import RotateArguments

    from kfctl.actions.operation import perform

    arguments = RotateArguments(keys, until, pods, **overrides)  # type: ignore[arg-type]
    run(perform(config_of(context), "rotate", rollout.applied_to(arguments), timeout, dry_run, output))
