"""The coordinator saved from its host, and brought up on another one."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from pathlib import Path

import click
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model import coordinators
from kubefort.model.cluster import StoreKind
from kubefort.model.operation import StoreArguments
from kubefort.system import files, paths

from kfctl.actions.operation import perform
from kfctl.api.client import connect
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, this_host
from kfctl.output.formatting import print_result

ELECTION_S = 15.0


async def save(file: Path, recipient: str, dry_run: bool, output: Output) -> None:
    """Write the backup of this host's coordinator."""
    if dry_run:
        print_result(output, f"would save the coordinator in {file}", "dry-run", file=str(file))
        return
    this_host.require_root("coordinator backup")
    secret = recipient or _passphrase(new=True)
    await coordinator_setup.call("the coordinator cannot be saved", "backup", str(file.absolute()), stdin=f"{secret}\n")
    text = f"The coordinator is saved in {file}: keep it on another machine, with a snapshot of etcd."
    print_result(output, text, "saved", file=str(file))


async def restore(config: Path, file: Path, identity: Path | None, address: str, dry_run: bool, output: Output) -> None:
    """Make this host the coordinator's, start that, and admit an operator here."""
    address = await this_host.check_address(address) if address else await this_host.advertise_address()
    if dry_run:
        text = f"would make a coordinator at {address} of {file}"
        print_result(output, text, "dry-run", address=address, file=str(file))
        return
    this_host.require_root("coordinator restore")
    secret = _key(identity) if identity is not None else _passphrase(new=False)
    complaint = "the coordinator cannot be restored"
    await coordinator_setup.call(complaint, "restore", str(file.absolute()), "--address", address, stdin=f"{secret}\n")
    await coordinator_setup.coordinator(address, config)
    text = (
        f"The coordinator is at {address}. Every agent looks for it on the control-plane hosts; where this is none,\n"
        "type on each host what `kfctl token create` prints. Then give it the bundle again: `kfctl bundle add FOLDER`."
    )
    print_result(output, text, "restored", address=address, file=str(file))


async def move(config: Path, to: StoreKind, timeout: float, dry_run: bool, output: Output, *, force: bool) -> None:
    """Move the record; with `force` also out of an etcd that does not answer."""
    if force and to != "sqlite":
        raise InvalidInput("--force takes the record out of etcd, and not into it", "leave it out")
    if force and not await _answers(config):
        this_host.require_root("coordinator store")
        told = coordinators.load(paths.COORDINATORS)
        if told is None or not (paths.COORDINATOR / paths.LOCAL_OPERATOR).exists():
            raise Refused(
                "this host has no copy of the record of several coordinators", "type it on a control-plane host"
            )
        if dry_run:
            print_result(output, "would go on alone here, with this host's copy of the record", "dry-run")
            return
        files.write(paths.FORCE_TAKEOVER, told.address, 0o600)
        await this_host.start_service(coordinator_setup.UNIT, restart=True)
        await this_host.wait_for_port(told.address, paths.FLEET_PORT, 60, "the coordinator", coordinator_setup.UNIT)
        await _answers(config)
    await perform(config, "store", StoreArguments(to), timeout, dry_run, output)


async def _answers(config: Path) -> bool:
    """Whether a coordinator leads, or does after the time that an election takes."""
    end = time.monotonic() + ELECTION_S
    while time.monotonic() < end:
        with contextlib.suppress(Unavailable):
            async with connect(config) as client:
                return bool(await client.overview())
        await asyncio.sleep(1.0)
    return False


def _passphrase(*, new: bool) -> str:
    known = os.environ.get("KUBEFORT_PASSPHRASE")
    return known or str(click.prompt("Passphrase", hide_input=True, confirmation_prompt=new, err=True))


def _key(file: Path) -> str:
    """The private key in a file of `age-keygen`, among its comments."""
    try:
        lines = file.read_text().splitlines()
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "name the file that `age-keygen` wrote") from error
    key = next((line for line in lines if line.startswith("AGE-SECRET-KEY-")), "")
    if not key:
        raise InvalidInput(f"{file} has no line AGE-SECRET-KEY-...", "name the file that `age-keygen` wrote")
    return key
