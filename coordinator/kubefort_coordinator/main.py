"""The command line of kubefort-coordinator."""

import argparse
import contextlib
import os
import resource
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
lazy import asyncio

from kubefort import __version__
from kubefort.errors import InvalidInput, KubefortError, Refused
lazy import msgspec
lazy from kubefort.model import document
lazy from kubefort.model.operations.restore import RestorePlan, RestoreRequest, StoredState
lazy from kubefort.model.reports.etcd_status import EtcdStatus
lazy from kubefort.model.reports.health import Finding
lazy from kubefort.model.reports.overview import SnapshotOverview
lazy from kubefort.pki import identity
lazy from kubefort.pki.ca import load_csr
lazy from kubefort.system import file_status, files, log, paths
lazy from kubefort.system.sd_notify import notify, watchdog
lazy from kubefort.system.supervisor import Supervisor

lazy from kubefort_coordinator.core.context import Coordinator
lazy from kubefort_coordinator.core.daemon import after_boot
lazy from kubefort_coordinator.core.pki import operators
lazy from kubefort_coordinator.core.pki.keystore import Pki
lazy from kubefort_coordinator.core.state import audit
lazy from kubefort_coordinator.core.state.records import opening
lazy from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
lazy from kubefort_coordinator.core.state.store import Store
lazy from kubefort_coordinator.core.state.store.sqlite import SqliteStore
lazy from kubefort_coordinator.features.metrics.endpoint import Endpoint
lazy from kubefort_coordinator.features.power.lost_quorum import local_power
lazy from kubefort_coordinator.lifecycle.backups import backup, backup_file, backup_origin, snapshots
lazy from kubefort_coordinator.lifecycle.etcd_repair import etcd_status, space
lazy from kubefort_coordinator.lifecycle.replication.leadership import LeaderElection
lazy from kubefort_coordinator.lifecycle.restore import prepare as restore_cluster
lazy from kubefort_coordinator.registry import FEATURES, with_features

# gRPC logs every failed handshake and malformed call, without a limit. It reads this variable when it is imported.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

_AddCommand = Callable[[str, str, str], argparse.ArgumentParser]
"""Adds a command with a name, a summary and details, and returns its parser."""


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    main_parser = argparse.ArgumentParser(
        prog="kubefort-coordinator",
        description="Store the desired state of a Kubefort cluster and roll out changes to its hosts. "
        "systemd and kfctl run these commands for you.",
    )
    main_parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}", help=argparse.SUPPRESS)
    main_parser.add_argument(
        "--state-dir",
        type=Path,
        default=paths.COORDINATOR,
        metavar="DIR",
        help="Directory for the coordinator state (default: %(default)s).",
    )
    main_parser.add_argument(
        "--log-level",
        default="info",
        choices=("debug", "info", "warning", "error"),
        help="Minimum level of log messages (default: %(default)s).",
    )
    commands = main_parser.add_subparsers(dest="command", required=True, title="commands", metavar="COMMAND")

    def add_command(name: str, summary: str, details: str) -> argparse.ArgumentParser:
        return commands.add_parser(name, help=summary, description=f"{summary} {details}")

    _add_service_commands(add_command)
    _add_backup_commands(add_command)
    _add_outage_commands(add_command)
    return main_parser


def _add_service_commands(add_command: _AddCommand) -> None:
    command = add_command(
        "setup",
        "Create the coordinator's CA and state.",
        "Existing keys and state are kept. The command prints the CA certificate hash.",
    )
    _add_address_option(command)
    command.add_argument("--operator-csr", type=Path, metavar="FILE", help="CSR to sign for an operator.")
    command.add_argument(
        "--operator-cert-out",
        type=Path,
        metavar="FILE",
        help="File to write the operator's certificate to, followed by the CA certificate.",
    )

    command = add_command("run", "Serve agents and kfctl.", "kubefort-coordinator.service runs this command.")
    command.add_argument("--listen", default="[::]", metavar="ADDRESS", help="Address to listen on (default: all).")
    for flag, port, clients in (
        ("--enrolment-port", paths.ENROLMENT_PORT, "hosts that join with a token"),
        ("--fleet-port", paths.FLEET_PORT, "agents and kfctl"),
        ("--metrics-port", paths.METRICS_PORT, "Prometheus"),
    ):
        command.add_argument(
            flag, type=int, default=port, metavar="PORT", help=f"Port for {clients} (default: {port})."
        )
    command.add_argument("--no-metrics", action="store_true", help="Do not open the metrics port.")


def _add_backup_commands(add_command: _AddCommand) -> None:
    command = add_command(
        "backup",
        "Save an encrypted backup of etcd, the state, CAs and keys.",
        "The coordinator can keep running. The passphrase or age public key is read from standard input. "
        "The command prints the CA certificate hash, and any warning.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="File to write the backup to.")
    command.add_argument(
        "--allow-missing-etcd-data", action="store_true", help="Save the backup even if there is no etcd snapshot."
    )
    command.add_argument("--dry-run", action="store_true", help="Only check that FILE may be replaced.")

    command = add_command(
        "restore",
        "Restore the coordinator from a backup.",
        "The passphrase or age private key is read from standard input.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="Backup to restore.")
    _add_trust_option(command)
    _add_address_option(command)

    add_command(
        "prepare-restore",
        "Fill a new state directory for `kfctl restore`.",
        "The passphrase or age private key, and then the request, are read from standard input. The output is JSON.",
    )

    command = add_command("describe", "Describe the state on this host for `kfctl restore`.", "The output is JSON.")
    command.add_argument(
        "--backup",
        default="",
        metavar="SOURCE",
        help="Unpack this backup into the empty state directory first. Its secret is read from standard input.",
    )
    command.add_argument("--s3-endpoint", default="", metavar="URL", help="URL of the store, for a backup in S3.")
    command.add_argument("--downloads", default="", metavar="DIR", help="Directory that keeps the backup from S3.")
    _add_trust_option(command)


def _add_outage_commands(add_command: _AddCommand) -> None:
    """Add the commands that work while no coordinator is the leader."""
    add_command("snapshots", "List the etcd snapshots in this host's copy of the state.", "The output is JSON.")

    add_command("etcd-status", "Show etcd's status while no coordinator is the leader.", "The output is JSON.")

    add_command("etcd-space", "Show what fills etcd while no coordinator is the leader.", "The output is JSON.")

    command = add_command(
        "power", "Show whether a host is powered on while no coordinator is the leader.", "The output is JSON."
    )
    command.add_argument("host", metavar="HOST", help="Name of the host.")
    command.add_argument("--on", action="store_true", help="Also power the host on.")
    command.add_argument("--force", action="store_true", help="Power on a fenced host that may still have pods.")


def _add_address_option(command: argparse.ArgumentParser) -> None:
    command.add_argument("--address", required=True, help="IP address at which agents reach this host.")


def _add_trust_option(command: argparse.ArgumentParser) -> None:
    text = "Accept only a backup whose coordinator CA certificate has this hash. Can be repeated."
    command.add_argument("--ca-cert-hash", action="append", default=[], dest="trusted", metavar="HASH", help=text)


def write_backup(state_dir: Path, file: Path, secret: str, *, allow_missing_etcd_data: bool = False) -> str:
    """Write a backup to `file`, encrypted with `secret` (a passphrase or age public keys).

    Return the text of its warning, which is empty if there is none.
    """
    with audit.local_command(state_dir, "Backup", file=str(file)):
        return asyncio.run(backup.save(state_dir, file, secret, allow_missing_etcd_data=allow_missing_etcd_data)) or ""


def restore_backup(state_dir: Path, file: Path, secret: str, address: str, trusted: Sequence[str] = ()) -> str:
    """Restore the state directory from a backup and return the CA certificate hash.

    Raises InvalidInput if the file is not a readable backup, and Refused if the directory already contains state or
    the backup has none of the `trusted` CA certificate hashes.
    """
    state = backup_file.read_state(file, secret)
    backup_origin.verify(state, str(file), secret, trusted)
    backup.restore(state, state_dir, address)
    with (
        audit.local_command(state_dir, "Restore", file=str(file)),
        contextlib.closing(Coordinator(state_dir)) as coordinator,
    ):
        return coordinator.pki.ca_cert_hash


def prepare_restore(state_dir: Path, secret: str, request: RestoreRequest) -> RestorePlan:
    """Fill a new state directory for the restore of a whole cluster."""
    files.make_directory(state_dir, 0o700)
    with audit.local_command(state_dir, "Restore", file=request.source):
        return asyncio.run(restore_cluster.prepare(state_dir, request, secret))


def describe_state(state_dir: Path) -> StoredState:
    """Describe the state on this host."""
    with backup.open_copy_of_state(state_dir) as coordinator:
        return restore_cluster.describe(coordinator)


def _describe_backup(arguments: argparse.Namespace) -> StoredState:
    """Unpack the backup that --backup names into the empty state directory, and describe it."""
    secret = _read_secret()
    source = restore_cluster.BackupSource(arguments.backup, arguments.s3_endpoint, arguments.downloads)
    return asyncio.run(restore_cluster.describe_backup(arguments.state_dir, source, secret, arguments.trusted))


def list_snapshots(state_dir: Path) -> tuple[SnapshotOverview, ...]:
    """Return the snapshots that this host's replica knows. Raises Refused if the host has no replica."""
    if not file_status.exists(state_dir / paths.REPLICA.name):
        raise Refused(f"no copy of the state in etcd found in {state_dir}", "run `kfctl etcd snapshot list`")
    with contextlib.closing(SqliteStore(state_dir / paths.REPLICA.name)) as store:
        return tuple(
            msgspec.convert(snapshot, SnapshotOverview, from_attributes=True)
            for snapshot in snapshots.listed(state_dir, opening.read_only(store))
        )


async def local_etcd_status(state_dir: Path) -> EtcdStatus:
    """Return the status of the etcd members, without the help of a leader."""
    with backup.open_copy_of_state(state_dir) as coordinator:
        members = (await etcd_status.read(coordinator)).members
    # No agent is connected to this copy, so none can vouch for a member that is only slow.
    return EtcdStatus(tuple(msgspec.structs.replace(member, unknown=False) for member in members))


async def local_etcd_space(state_dir: Path) -> list[Finding]:
    """Return the finding about a full etcd, if it applies, without the help of a leader."""
    with backup.open_copy_of_state(state_dir) as coordinator:
        return await space.check(coordinator)


def _read_secret() -> str:
    secret = sys.stdin.readline().rstrip("\n")
    if not secret:
        raise InvalidInput("standard input is empty", "write the passphrase or the age key to standard input")
    return secret


def setup(state_dir: Path, address: str, csr: Path | None, certificate_out: Path | None) -> str:
    """Create any missing keys and state, sign an operator's CSR if one is given, and return the CA certificate hash."""
    is_state_in_etcd = file_status.exists(state_dir / paths.REPLICA.name) and not file_status.exists(
        state_dir / paths.DATABASE.name
    )
    if is_state_in_etcd:
        raise Refused(
            "this host already runs a coordinator whose state is stored in etcd",
            f"root can use kfctl on this host without {paths.OPERATOR_CONFIG}; delete that file if it no longer works",
        )
    with contextlib.closing(Coordinator(state_dir)) as coordinator:
        fleet_ca = coordinator.pki.ensure_fleet_ca()
        snapshots.ensure_key(coordinator)
        # Settings with the right address are kept, because they may also say that the coordinator has moved.
        if _stored_address(coordinator) != address:
            coordinator.records.put_settings(CoordinatorSettings(address))
        if csr is not None and certificate_out is not None:
            csr_pem = csr.read_text()
            _, common_name = identity.subject_names(load_csr(csr_pem))
            name = common_name or "admin"
            certificate = fleet_ca.sign(csr_pem, name, (identity.OPERATORS,))
            serial = f"{identity.load_certificate(certificate).serial_number:x}"
            with audit.local_command(state_dir, "CreateOperator", name=name, role="admin", serial=serial):
                operators.add_local_admin(coordinator.records, name, identity.certificate_hash(certificate))
                files.write(certificate_out, certificate + coordinator.pki.fleet_bundle, 0o600)
        return coordinator.pki.ca_cert_hash


def _stored_address(coordinator: Coordinator) -> str | None:
    """Return the address in the coordinator's settings, or None before its first setup."""
    try:
        return coordinator.records.settings().address
    except KubefortError:
        return None


async def run(
    state_dir: Path, listen: str, enrolment_port: int, fleet_port: int, metrics_port: int | None = None
) -> None:
    """Serve until SIGTERM or SIGINT. Without `metrics_port`, no metrics are served."""
    # A connection uses three file descriptors, and the default limit is 1,024.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    def create_coordinator(store: Store | None) -> Coordinator:
        return with_features(Coordinator(state_dir, store, enrolment_port=enrolment_port, fleet_port=fleet_port))

    election = LeaderElection(state_dir, listen, create_coordinator, features=FEATURES)
    serving = asyncio.create_task(election.run())
    background = [asyncio.create_task(watchdog(election.summary))]
    if metrics_port is not None:
        background.append(asyncio.create_task(Supervisor().run(Endpoint(election, metrics_port))))

    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, serving.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await serving

    notify("STOPPING=1")
    for task in background:
        task.cancel()


def _print_json(result: object) -> None:
    print(document.encode(result).decode())


def _run_command(arguments: argparse.Namespace) -> None:
    state_dir: Path = arguments.state_dir
    match arguments.command:
        case "run":
            metrics_port = None if arguments.no_metrics else arguments.metrics_port
            asyncio.run(run(state_dir, arguments.listen, arguments.enrolment_port, arguments.fleet_port, metrics_port))
        case "setup":
            print(setup(state_dir, arguments.address, arguments.operator_csr, arguments.operator_cert_out))
        case "backup" if arguments.dry_run:
            with backup.open_copy_of_state(state_dir) as coordinator:
                backup.require_replaceable(coordinator, arguments.file)
        case "backup":
            allow_missing = arguments.allow_missing_etcd_data
            warning = write_backup(state_dir, arguments.file, _read_secret(), allow_missing_etcd_data=allow_missing)
            newest_ca_cert_hash = Pki(state_dir).all_ca_cert_hashes()[-1]
            # `kfctl backup` expects the hash on the first line, and then the warning.
            print(newest_ca_cert_hash)
            print(warning)
        case "restore":
            print(restore_backup(state_dir, arguments.file, _read_secret(), arguments.address, arguments.trusted))
        case "prepare-restore":
            secret = _read_secret()
            request = document.decode(sys.stdin.readline(), RestoreRequest, "standard input")
            _print_json(prepare_restore(state_dir, secret, request))
        case "describe":
            _print_json(_describe_backup(arguments) if arguments.backup else describe_state(state_dir))
        case _:
            _run_outage_command(arguments)


def _run_outage_command(arguments: argparse.Namespace) -> None:
    state_dir: Path = arguments.state_dir
    match arguments.command:
        case "snapshots":
            _print_json(list_snapshots(state_dir))
        case "etcd-status":
            _print_json(asyncio.run(local_etcd_status(state_dir)))
        case "etcd-space":
            _print_json(asyncio.run(local_etcd_space(state_dir)))
        case "power":
            _print_json(asyncio.run(local_power(state_dir, arguments.host, on=arguments.on, force=arguments.force)))


def main() -> None:
    """Run a kubefort-coordinator command."""
    arguments = parser().parse_args()
    if arguments.command == "run":
        after_boot.wait_for_api(arguments.state_dir)
    log.setup(arguments.log_level)
    try:
        _run_command(arguments)
    except KubefortError as error:
        sys.exit(f"kubefort-coordinator: {error}")


if __name__ == "__main__":
    main()
