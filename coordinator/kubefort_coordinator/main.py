"""kubefort-coordinator: `setup` makes authority and store, `run` serves, `backup` and `restore` take it elsewhere."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sys
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.pki import identity
from kubefort.pki.ca import load_request
from kubefort.system import files, log, paths
from kubefort.system.sd_notify import notify, watchdog

from kubefort_coordinator.cluster import snapshots
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.daemon import backup
from kubefort_coordinator.daemon.leadership import Tenure
from kubefort_coordinator.state.records import OperatorRecord, Settings
from kubefort_coordinator.util import encryption


def parser() -> argparse.ArgumentParser:
    """The command line."""
    result = argparse.ArgumentParser(prog="kubefort-coordinator", description="Decides what Kubefort's hosts do.")
    result.add_argument("--state-dir", type=Path, default=paths.COORDINATOR, help="state (default: %(default)s)")
    result.add_argument("--log-level", default="info", choices=("debug", "info", "warning", "error"))
    commands = result.add_subparsers(dest="command", required=True)
    setup = commands.add_parser("setup", help="make the authority and the store; a second time: keep them")
    setup.add_argument("--address", required=True, help="where agents reach this host")
    setup.add_argument("--operator-csr", type=Path, help="an operator's certificate request to sign")
    setup.add_argument(
        "--operator-cert-out", type=Path, help="where to write the certificate, and its authority after it"
    )
    run = commands.add_parser("run", help="serve agents and operators")
    run.add_argument("--listen", default="[::]", help="address to listen on (default: all)")
    run.add_argument("--enrolment-port", type=int, default=paths.ENROLMENT_PORT)
    run.add_argument("--fleet-port", type=int, default=paths.FLEET_PORT)
    saving = commands.add_parser("backup", help="copy record, authorities and secrets, encrypted; also while it serves")
    saving.add_argument("file", type=Path, help="where to write the copy")
    restore = commands.add_parser("restore", help="make a coordinator of such a copy, in the place of the former one")
    restore.add_argument("file", type=Path, help="the copy")
    restore.add_argument("--address", required=True, help="where agents reach this host")
    for command in (saving, restore):
        command.epilog = "Standard input: the passphrase, or a key of age's (public for backup, private for restore)."
    return result


def write_backup(folder: Path, file: Path, secret: str) -> None:
    """Copy a coordinator's folder into an encrypted file."""
    backup.write(folder, file, secret)


def restore_backup(folder: Path, file: Path, secret: str, address: str) -> str:
    """Make a coordinator's folder of such a file; returns the authority's pin."""
    try:
        content = file.read_bytes()
    except OSError as error:
        raise InvalidInput(f"{file}: {error.strerror}", "name a file that `kfctl coordinator backup` wrote") from error
    backup.unpack(encryption.unlock(content, secret), folder)
    return backup.take_over(folder, address)


def _secret() -> str:
    secret = sys.stdin.readline().rstrip("\n")
    if not secret:
        raise InvalidInput("nothing came on standard input", "give a passphrase, or a key of age's")
    return secret


def setup(folder: Path, address: str, request: Path | None, out: Path | None) -> str:
    """Make what is missing, admit an operator where there is a request; returns the authority's pin."""
    if (folder / paths.REPLICA.name).exists() and not (folder / paths.RECORD.name).exists():
        raise Refused(
            "this host has one of several coordinators of a cluster",
            f"root needs no {paths.OPERATOR_CONFIG} here: remove one that does not work any more",
        )
    coordinator = Coordinator(folder)
    try:
        fleet = coordinator.pki.make_fleet()
        snapshots.ensure_key(coordinator)
        coordinator.records.put_settings(Settings(address))
        if request is not None and out is not None:
            text = request.read_text()
            name = identity.names_of(load_request(text))[1] or "admin"
            certificate = fleet.sign(text, name, (identity.OPERATORS,))
            known = coordinator.records.operator(name)
            pins = dict.fromkeys((identity.pin(certificate), *(known.identities if known else ())))
            coordinator.records.put_operator(OperatorRecord(name, tuple(pins)))
            files.write(out, certificate + fleet.certificate, 0o600)
    finally:
        coordinator.close()
    return identity.pin(fleet.certificate)


async def run(folder: Path, listen: str, enrolment_port: int, fleet_port: int) -> None:
    """Serve until SIGTERM or SIGINT."""
    tenure = Tenure(
        folder, listen, lambda store: Coordinator(folder, store, enrolment_port=enrolment_port, fleet_port=fleet_port)
    )
    work, alive = asyncio.create_task(tenure.run()), asyncio.create_task(watchdog(tenure.sentence))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, work.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await work
    notify("STOPPING=1")
    alive.cancel()


def main() -> None:
    """Entry point of the program."""
    arguments = parser().parse_args()
    log.setup(arguments.log_level)
    try:
        if arguments.command == "setup":
            print(setup(arguments.state_dir, arguments.address, arguments.operator_csr, arguments.operator_cert_out))
        elif arguments.command == "backup":
            write_backup(arguments.state_dir, arguments.file, _secret())
        elif arguments.command == "restore":
            print(restore_backup(arguments.state_dir, arguments.file, _secret(), arguments.address))
        else:
            asyncio.run(run(arguments.state_dir, arguments.listen, arguments.enrolment_port, arguments.fleet_port))
    except KubefortError as error:
        sys.exit(f"kubefort-coordinator: {error}")


if __name__ == "__main__":
    main()
