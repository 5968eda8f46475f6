"""kfctl operator: manage who can use kfctl."""

from pathlib import Path

import click
from kubefort.errors import KubefortError
lazy from kubefort.v1.control_pb2 import RevokeOperatorResponse, SetOperatorRoleResponse

from kfctl.cli.options import SKIP_PROMPT, Output, confirm, mutating, output_option
lazy from kfctl.actions.access import operators
lazy from kfctl.api.client import call
lazy from kfctl.output.formatting import columns, echo_json, print_result

ROLES = ["viewer", "operator", "admin"]
NOT_REVOKED = (
    "Note: these kubeconfigs keep working until they expire or you run `kfctl certs rotate ca`: copies of admin.conf, "
    "those from Kubefort 0.1.0, and those from `kfctl kubeconfig --user`."
)
_FILE = click.Path(path_type=Path, dir_okay=False)
_force_option = click.option("--force", is_flag=True, help="Continue even if no admin remains.")


@click.group()
def command() -> None:
    """Manage who can use kfctl.

    An operator authenticates to the coordinator with the client certificate in a configuration file, and has one of
    three roles. A viewer changes nothing and sees no secret. An operator also manages workers, upgrades and snapshots.
    An admin can do everything.
    """


@command.command("list")
@output_option
@click.pass_obj
def list_operators(config: Path, output: Output) -> None:
    """List the operators and their roles.

    An asterisk marks the operator that you are authenticated as.

    \b
    Examples:
      # List the operators
      kfctl operator list
    """
    operators = call(config, lambda client: client.operators())
    if output == "json":
        echo_json(
            [
                {
                    "name": operator.name,
                    "role": operator.role,
                    "keys": operator.keys,
                    "createdBy": operator.created_by,
                    "caller": operator.caller,
                }
                for operator in operators
            ]
        )
        return
    rows = [("OPERATOR", "ROLE", "KEYS", "CREATED BY")]
    for operator in operators:
        name = f"{operator.name}*" if operator.caller else operator.name
        rows.append((name, operator.role, str(operator.keys), operator.created_by or "-"))
    click.echo(columns(rows))


@command.command()
@mutating()
@output_option
@click.pass_obj
def request(config: Path, *, dry_run: bool, output: Output) -> None:
    """Create a private key and print a CSR for an admin to sign.

    Run this command on your own machine. Send the CSR, which is not secret, to an admin. The key is saved next to the
    configuration that `kfctl operator accept` will write, in ~/.config/kubefort. Give each cluster a name with
    --context; without it, the first one is called default. An existing configuration is never overwritten.

    \b
    Examples:
      # Ask for access to a cluster, and call it prod on this machine
      kfctl --context prod operator request > alice.csr
    """
    csr = operators.request(config, dry_run=dry_run)
    key = str(operators.key_file(config))
    if dry_run:
        print_result(output, f"would create {key}", "dry-run", keyFile=key, csr="")
    else:
        print_result(output, csr.rstrip(), "requested", keyFile=key, csr=csr)


@command.command()
@click.argument("name")
@click.option("--role", type=click.Choice(ROLES), default="viewer", show_default=True, help="Role of the operator.")
@click.option("--csr", type=_FILE, required=True, help="File with the output of `kfctl operator request`.")
@mutating()
@output_option
@click.pass_obj
def create(config: Path, *, name: str, role: str, csr: Path, dry_run: bool, output: Output) -> None:
    """Create an operator and print the certificate as JSON.

    Send the output, which is not secret, to the new operator, who passes it to `kfctl operator accept`.

    \b
    Examples:
      # Create an operator who can manage workers
      kfctl operator create alice --role operator --csr alice.csr > alice.json
    """
    grant = call(config, lambda client: operators.create(client, name, role, csr, dry_run=dry_run))
    if dry_run:
        print_result(output, f"would create {name} with the role {role}", "dry-run", operator=name)
    else:
        echo_json(grant)


@command.command()
@click.argument("file", type=_FILE)
@click.option(
    "--address",
    "addresses",
    multiple=True,
    metavar="HOST[:PORT]",
    help="Address at which this machine reaches a coordinator, instead of the hosts' own. Repeat it with the IP "
    "address of each control-plane host. The default port is 7444.",
)
@mutating()
@output_option
@click.pass_obj
def accept(config: Path, *, file: Path, addresses: tuple[str, ...], dry_run: bool, output: Output) -> None:
    """Set up kfctl with the certificate that an admin issued.

    FILE is the output of `kfctl operator create`. Run this command where you ran `kfctl operator request`, with the
    same --context.

    \b
    Examples:
      # Start using the certificate
      kfctl operator accept alice.json
      # Reach the hosts by their public addresses
      kfctl operator accept alice.json --address 203.0.113.1 --address 203.0.113.2 --address 203.0.113.3
    """
    name = operators.accept(config, file, addresses, dry_run=dry_run)
    if dry_run:
        print_result(output, f"would write {config} for {name}", "dry-run", operator=name)
    else:
        print_result(output, f"wrote {config} for {name}", "accepted", operator=name)


@command.command("set-role")
@click.argument("name")
@click.argument("role", type=click.Choice(ROLES), metavar="ROLE")
@_force_option
@mutating()
@output_option
@click.pass_obj
def set_role(config: Path, *, name: str, role: str, force: bool, dry_run: bool, output: Output) -> None:
    """Change the role of an operator.

    ROLE is viewer, operator or admin. The change takes effect immediately. Lowering a role deletes the join tokens that
    the operator created, and ends the access of its kubeconfigs like `kfctl operator revoke`.

    \b
    Examples:
      # Make an operator read-only
      kfctl operator set-role alice viewer
    """
    response = call(config, lambda client: client.set_operator_role(name, role, force=force, dry_run=dry_run))
    tokens = list(response.deleted_tokens)
    verb = "would give" if dry_run else "gave"
    text = f"{verb} {name} the role {role}{_deleted_tokens_clause(tokens, dry_run=dry_run)}"
    _require_access_ended(response, text)
    print_result(output, text, "dry-run" if dry_run else "changed", operator=name, role=role, deletedTokens=tokens)


@command.command()
@click.argument("name")
@_force_option
@mutating(yes=SKIP_PROMPT)
@output_option
@click.pass_obj
def revoke(config: Path, *, name: str, force: bool, yes: bool, dry_run: bool, output: Output) -> None:
    """Revoke the client certificates, kubeconfigs and join tokens of an operator.

    Every copy of that operator's kfctl.json stops working, and its kubeconfigs lose their rights for good. If they may
    still work, as while the Kubernetes API is down, the command says why and exits with code 1. Copies of admin.conf,
    and kubeconfigs from Kubefort 0.1.0 or for a --user, work until they expire or the CA is rotated.

    To regain access, run `kfctl init` as root on a coordinator's host. It writes a new kfctl.json and does not change
    the cluster.

    \b
    Examples:
      # Revoke an operator
      kfctl operator revoke admin@laptop
    """
    if not dry_run and not yes:
        confirm(f"Revoke operator {name}? Every copy of its kfctl.json and its kubeconfigs will stop working.")
    response = call(config, lambda client: client.revoke_operator(name, force=force, dry_run=dry_run))
    if created := ", ".join(response.created_operators):
        click.echo(f"warning: the operators that {name} created keep their access: {created}", err=True)
    tokens = list(response.deleted_tokens)
    verb = "would revoke" if dry_run else "revoked operator"
    text = f"{verb} {name}{_deleted_tokens_clause(tokens, dry_run=dry_run)}"
    click.echo(NOT_REVOKED, err=True)
    _require_access_ended(response, text)
    print_result(output, text, "dry-run" if dry_run else "revoked", operator=name, deletedTokens=tokens)


def _require_access_ended(response: RevokeOperatorResponse | SetOperatorRoleResponse, done: str) -> None:
    """Raise KubefortError if the operator's kubeconfigs may still work. `done` says what has happened anyway."""
    if response.HasField("remaining_access"):
        raise KubefortError(f"{done}, but {response.remaining_access.message}", response.remaining_access.hint)


def _deleted_tokens_clause(tokens: list[str], *, dry_run: bool) -> str:
    if not tokens:
        return ""
    verb = "delete" if dry_run else "deleted"
    return f" and {verb} the tokens {', '.join(tokens)}"
