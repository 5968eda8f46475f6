"""Save a backup, and get the secret that encrypts or decrypts one."""

import contextlib
import os
from pathlib import Path

import click
from kubefort.errors import InvalidInput, KubefortError
from kubefort.pki import fleet_ca
from kubefort.pki.identity import certificate_hash
from kubefort.system import paths

from kfctl.actions.recovery import leaderless
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, disks, this_host
from kfctl.local.enrolment import enrolled
from kfctl.output.formatting import print_result

TIMEOUT_S = 7200.0
"""For a command that copies, encrypts and test-restores a snapshot, which can have several GiB."""


async def save(config: Path, file: Path, recipients: tuple[str, ...], output: Output, *, dry_run: bool) -> None:
    """Write a backup with the coordinator of this host."""
    if dry_run:
        print_result(output, f"would save an etcd snapshot and the coordinator to {file}", "dry-run", file=str(file))
        return
    this_host.require_root("backup")
    disks.require_data("coordinator")
    _require_public_keys(recipients)
    secret = " ".join(recipients) or _read_passphrase(new=True)
    answer = await coordinator_setup.call(
        "cannot back up the cluster", "backup", str(file.absolute()), stdin=f"{secret}\n", timeout=TIMEOUT_S
    )
    ca_cert_hash, _, warning = answer.partition("\n")
    if warning.strip():
        click.echo(f"Warning: {warning.strip()}.", err=True)
    if leaderless.is_replica():
        await _tell_leader(config)
    text = f"Saved the backup to {file}. Keep it on another machine."
    if recipients:
        text += (
            f"\nKeep this flag with your private key, so that a restore can verify it: --ca-cert-hash {ca_cert_hash}"
        )
    print_result(output, text, "saved", file=str(file), caCertHash=ca_cert_hash)


def _require_public_keys(recipients: tuple[str, ...]) -> None:
    for recipient in recipients:
        if not recipient.startswith("age1"):
            # Never print a private key.
            given = "a private key" if recipient.startswith("AGE-SECRET-KEY-") else f'"{recipient}"'
            raise InvalidInput(
                f"--recipient is {given}, expected an age public key (age1...)", "run `age-keygen -y FILE`"
            )


async def _tell_leader(config: Path) -> None:
    """Record the backup with the leader. If that fails, the backup is good, but `kfctl doctor` does not know of it."""
    receipt = paths.BACKUP_RECEIPT.read_bytes()
    with contextlib.suppress(KubefortError):
        async with connect(config, wait_s=1.0) as client:
            await client.record_backup(receipt)


def trusted_by_this_host() -> tuple[str, ...]:
    """Return the hashes of the fleet CAs that this host's agent trusts, if the host has joined a cluster."""
    member = enrolled()
    return tuple(map(certificate_hash, fleet_ca.certificates(member.identity.ca))) if member else ()


def secret_to_decrypt(identity: Path | None) -> str:
    """Return the private keys in the file `identity`, or else the passphrase."""
    return _read_private_keys(identity) if identity is not None else _read_passphrase(new=False)


def _read_passphrase(*, new: bool) -> str:
    from_environment = os.environ.get("KUBEFORT_PASSPHRASE", "").partition("\n")[0]  # the coordinator reads one line
    return from_environment or str(click.prompt("Passphrase", hide_input=True, confirmation_prompt=new, err=True))


def _read_private_keys(file: Path) -> str:
    """Return the private keys from an `age-keygen` file, skipping its comments."""
    try:
        lines = file.read_text(errors="replace").splitlines()
    except OSError as error:
        raise InvalidInput(f"cannot read {file}: {error.strerror}", "pass the file that `age-keygen` wrote") from error
    key = " ".join(line.strip() for line in lines if line.startswith("AGE-SECRET-KEY-"))
    if not key:
        raise InvalidInput(f"{file} has no AGE-SECRET-KEY- line", "pass the file that `age-keygen` wrote")
    return key
