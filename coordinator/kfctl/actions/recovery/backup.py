"""Save a backup, and get the secret that encrypts or decrypts one."""

import contextlib
import getpass
import os
import sys
import warnings
from pathlib import Path
from typing import NamedTuple

import click
from kubefort.errors import InvalidInput, KubefortError
from kubefort.model.text import printable_lines
from kubefort.pki import fleet_ca
from kubefort.pki.identity import certificate_hash
from kubefort.system import file_status, paths, user_files
from kubefort.v1 import control_pb2 as wire

from kfctl.actions.recovery import leaderless, remote_backup
from kfctl.api.client import connect
from kfctl.cli import contexts
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, disks
from kfctl.local.enrolment import enrolled
from kfctl.output.formatting import print_result

TIMEOUT_S = 7200.0
"""For a command that copies, encrypts and test-restores a snapshot, which can have several GiB."""
_FAILURE = "cannot back up the cluster"
_PUBLIC_KEY_PREFIX = "age1"
_PRIVATE_KEY_PREFIX = "AGE-SECRET-KEY-"


class BackupRequest(NamedTuple):
    """The arguments of `kfctl backup`. Without `recipients`, a passphrase encrypts the backup."""

    file: Path
    recipients: tuple[str, ...] = ()
    allow_missing_etcd_data: bool = False


async def save(config: Path, request: BackupRequest, output: Output, *, dry_run: bool) -> None:
    """Write a backup with the coordinator of this host if it has one, and otherwise with the leader."""
    file = request.file
    public_keys = _public_keys(request.recipients)
    is_local = _uses_own_coordinator(config)
    # Check the file before the operator types a passphrase.
    if is_local:
        await coordinator_setup.call(_FAILURE, "backup", str(file.absolute()), "--dry-run", timeout=TIMEOUT_S)
    else:
        await remote_backup.require_replaceable(config, file)
    if dry_run:
        print_result(output, f"would save an etcd snapshot and the coordinator to {file}", "dry-run", file=str(file))
        return

    secret = " ".join(public_keys) or _read_passphrase(new=True)
    if is_local:
        summary = await _save_on_this_host(request, secret)
    else:
        summary = await remote_backup.download(
            config, file, secret, TIMEOUT_S, allow_missing_etcd_data=request.allow_missing_etcd_data
        )
    if summary.warning:
        click.echo(printable_lines(f"Warning: {summary.warning}."), err=True)
    if summary.receipt:
        await _tell_leader(config, summary.receipt)
    text = f"Saved the backup to {file}. Keep it outside the cluster."
    if public_keys:
        flag = f"--ca-cert-hash {summary.ca_cert_hash}"
        text += f"\nKeep this flag with your private key, so that a restore can verify it: {flag}"
    print_result(output, text, "saved", file=str(file), caCertHash=summary.ca_cert_hash)


def _uses_own_coordinator(config: Path) -> bool:
    """Return whether to read the state on this host, which works even if no coordinator runs or leads."""
    if contexts.is_remote() or os.geteuid() != 0:
        return False
    disks.require_data("coordinator")
    has_state = file_status.exists(paths.DATABASE) or file_status.exists(paths.REPLICA)
    # Without credentials either, the error about the missing state says where to run the command.
    return has_state or not file_status.exists(config)


async def _save_on_this_host(request: BackupRequest, secret: str) -> wire.BackupSummary:
    """Write the backup. The summary has a receipt only if the leader may be another coordinator."""
    arguments = ["backup", str(request.file.absolute())]
    if request.allow_missing_etcd_data:
        arguments.append("--allow-missing-etcd-data")
    answer = await coordinator_setup.call(_FAILURE, *arguments, stdin=f"{secret}\n", timeout=TIMEOUT_S)
    ca_cert_hash, _, warning = answer.partition("\n")
    receipt = paths.BACKUP_RECEIPT.read_bytes() if leaderless.is_replica() else b""
    return wire.BackupSummary(ca_cert_hash=ca_cert_hash, warning=warning.strip(), receipt=receipt)


def _public_keys(recipients: tuple[str, ...]) -> list[str]:
    """Return the keys in the values of --recipient, each of which may have several. Raises InvalidInput."""
    keys = []
    for recipient in recipients:
        keys += recipient.split() or [""]
    for key in keys:
        if not key.startswith(_PUBLIC_KEY_PREFIX):
            # Never print a private key.
            given = "a private key" if key.startswith(_PRIVATE_KEY_PREFIX) else f'"{key}"'
            raise InvalidInput(
                f"--recipient is {given}, expected an age public key (age1...)", "run `age-keygen -y FILE`"
            )
    return keys


async def _tell_leader(config: Path, receipt: bytes) -> None:
    """Record the backup with the leader. If that fails, the backup is good, but `kfctl doctor` does not know of it."""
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
    """Return the passphrase from the environment, or prompt for it. Raises InvalidInput, which never quotes it."""
    passphrase = os.environ.get("KUBEFORT_PASSPHRASE", "").rstrip("\n")
    if "\n" in passphrase:
        raise InvalidInput(
            "KUBEFORT_PASSPHRASE has several lines, expected one",
            "use one line; for a backup that 0.1.0 saved with this value, that is the first line",
        )
    if not passphrase:
        passphrase = _prompt_for_passphrase(new=new)
    try:
        passphrase.encode()
    except UnicodeEncodeError:
        raise InvalidInput("the passphrase is not UTF-8 text", "check the locale, or use ASCII characters") from None
    return passphrase


def _prompt_for_passphrase(*, new: bool) -> str:
    """Read the passphrase from the terminal, or else from standard input. Raises InvalidInput if that is empty."""
    try:
        with warnings.catch_warnings(action="ignore", category=getpass.GetPassWarning):
            return str(click.prompt("Passphrase", hide_input=True, confirmation_prompt=new, err=True))
    except click.Abort:
        if sys.stdin.isatty():
            raise
        key_flag = "--recipient" if new else "--identity"
        raise InvalidInput(
            "cannot prompt for the passphrase without a terminal", f"set KUBEFORT_PASSPHRASE, or pass {key_flag}"
        ) from None


def _read_private_keys(file: Path) -> str:
    """Return the private keys from an `age-keygen` file, skipping its comments."""
    hint = "pass the file that `age-keygen` wrote"
    lines = [line.strip() for line in user_files.read_text(file, hint=hint).splitlines()]
    keys = [line for line in lines if line.startswith(_PRIVATE_KEY_PREFIX)]
    if not keys:
        raise InvalidInput(f"{file} has no {_PRIVATE_KEY_PREFIX} line", hint)
    return " ".join(keys)
