"""The command line of kubefort-coordinator."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import resource
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from kubefort_coordinator.features.registry import with_features

# gRPC logs every failed handshake and malformed call, without a limit. It reads this variable when it is imported.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")

import msgspec
from kubefort.errors import InvalidInput, KubefortError, Refused
from kubefort.model import document
from kubefort.model.operations.restore import RestorePlan, RestoreRequest, StoredState
from kubefort.model.reports.etcd_status import EtcdStatus
from kubefort.model.reports.overview import SnapshotOverview
from kubefort.pki import identity
from kubefort.pki.ca import load_csr
from kubefort.system import files, log, paths
from kubefort.system.sd_notify import notify, watchdog
from kubefort.system.supervisor import Supervisor

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.pki import operators
from kubefort_coordinator.core.pki.keystore import Pki
from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import CoordinatorSettings
from kubefort_coordinator.core.state.store.sqlite import SqliteStore, copy_database
from kubefort_coordinator.features.backups import backup, backup_file, backup_origin, snapshots
from kubefort_coordinator.features.etcd_repair import etcd_status
from kubefort_coordinator.features.metrics.endpoint import Endpoint
from kubefort_coordinator.features.power.lost_quorum import local_power
from kubefort_coordinator.features.replication.leadership import LeaderElection
from kubefort_coordinator.features.restore import prepare as restore_cluster


def parser() -> argparse.ArgumentParser:
    """Build the argument parser."""
    result = argparse.ArgumentParser(
        prog="kubefort-coordinator",
        description="Store the desired state of a Kubefort cluster and roll out changes to its hosts. "
        "systemd and kfctl run these commands for you.",
    )
    result.add_argument(
        "--state-dir",
        type=Path,
        default=paths.COORDINATOR,
        metavar="DIR",
        help="Directory for the coordinator state (default: %(default)s).",
    )
    result.add_argument(
        "--log-level",
        default="info",
        choices=("debug", "info", "warning", "error"),
        help="Minimum level of log messages (default: %(default)s).",
    )
    commands = result.add_subparsers(dest="command", required=True, title="commands", metavar="COMMAND")

    def add_command(name: str, summary: str, details: str) -> argparse.ArgumentParser:
        return commands.add_parser(name, help=summary, description=f"{summary} {details}")

    def add_trust(command: argparse.ArgumentParser) -> None:
        text = "Accept only a backup with this fleet CA. Can be repeated."
        command.add_argument("--ca-cert-hash", action="append", default=[], dest="trusted", metavar="HASH", help=text)

    address_help = "IP address at which agents reach this host."
    command = add_command(
        "setup",
        "Create the coordinator's CA and state.",
        "Existing keys and state are kept. The command prints the CA certificate hash.",
    )
    command.add_argument("--address", required=True, help=address_help)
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

    command = add_command(
        "backup",
        "Save an encrypted backup of etcd, the state, CAs and keys.",
        "The coordinator can keep running. The passphrase or age public key is read from standard input. "
        "The command prints the CA certificate hash, and any warning.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="File to write the backup to.")

    command = add_command(
        "restore",
        "Restore the coordinator from a backup.",
        "The passphrase or age private key is read from standard input.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="Backup to restore.")
    add_trust(command)
    command.add_argument("--address", required=True, help=address_help)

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
    add_trust(command)

    add_command("snapshots", "List the etcd snapshots in this host's copy of the state.", "The output is JSON.")

    add_command("etcd-status", "Ask the etcd members for their status without a leader.", "The output is JSON.")

    command = add_command("power", "Read a host's BMC while no coordinator is the leader.", "The output is JSON.")
    command.add_argument("host", metavar="HOST", help="Name of the host.")
    command.add_argument("--on", action="store_true", help="Also power the host on.")
    command.add_argument("--force", action="store_true", help="Power on a fenced host that may still have pods.")
    return result


def write_backup(state_dir: Path, file: Path, secret: str) -> str:
    """Write a backup to `file`, encrypted with `secret` (a passphrase or age public keys). Return a warning, or ""."""
    with audit.local_command(state_dir, "Backup", file=str(file)):
        return asyncio.run(backup.save(state_dir, file, secret))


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


def describe_state(
    state_dir: Path, source: str = "", s3_endpoint: str = "", downloads: str = "", trusted: Sequence[str] = ()
) -> StoredState:
    """Describe the backup `source`, or else a copy of the state in `state_dir`."""
    if source:
        return asyncio.run(
            restore_cluster.describe_backup(state_dir, source, s3_endpoint, downloads, _read_secret(), trusted)
        )
    with (
        backup_file.opened(state_dir, copy_database(backup_file.database(state_dir))) as store,
        contextlib.closing(Coordinator(state_dir, store)) as coordinator,
    ):
        return restore_cluster.describe(coordinator)


def list_snapshots(state_dir: Path) -> tuple[SnapshotOverview, ...]:
    """Return the snapshots that this host's replica knows. Raises Refused if the host has no replica."""
    if not (state_dir / paths.REPLICA.name).exists():
        raise Refused(f"no copy of the state in etcd found in {state_dir}", "run `kfctl etcd snapshot list`")
    with contextlib.closing(SqliteStore(state_dir / paths.REPLICA.name)) as store:
        return tuple(
            msgspec.convert(each, SnapshotOverview, from_attributes=True)
            for each in snapshots.listed(state_dir, Records(store))
        )


async def local_etcd_status(state_dir: Path) -> EtcdStatus:
    """Return the status of the etcd members. Uses a copy of the state, so no agent can vouch for a slow member."""
    with (
        backup_file.opened(state_dir, copy_database(backup_file.database(state_dir))) as store,
        contextlib.closing(Coordinator(state_dir, store)) as coordinator,
    ):
        members = (await etcd_status.read(coordinator)).members
    return EtcdStatus(tuple(msgspec.structs.replace(member, unknown=False) for member in members))


def _read_secret() -> str:
    secret = sys.stdin.readline().rstrip("\n")
    if not secret:
        raise InvalidInput("standard input is empty", "write the passphrase or the age key to standard input")
    return secret


def setup(state_dir: Path, address: str, csr: Path | None, certificate_out: Path | None) -> str:
    """Create any missing keys and state, sign an operator's CSR if one is given, and return the CA certificate hash."""
    if (state_dir / paths.REPLICA.name).exists() and not (state_dir / paths.DATABASE.name).exists():
        raise Refused(
            "this host already runs a coordinator whose state is stored in etcd",
            f"root can use kfctl on this host without {paths.OPERATOR_CONFIG}; delete that file if it no longer works",
        )
    coordinator = Coordinator(state_dir)
    try:
        fleet = coordinator.pki.ensure_fleet_ca()
        snapshots.ensure_key(coordinator)
        try:
            is_known = coordinator.records.settings().address == address
        except KubefortError:
            is_known = False
        if not is_known:  # otherwise the record may also say that the coordinator has moved
            coordinator.records.put_settings(CoordinatorSettings(address))
        if csr is not None and certificate_out is not None:
            text = csr.read_text()
            name = identity.subject_names(load_csr(text))[1] or "admin"
            certificate = fleet.sign(text, name, (identity.OPERATORS,))
            serial = f"{identity.load_certificate(certificate).serial_number:x}"
            with audit.local_command(state_dir, "CreateOperator", name=name, role="admin", serial=serial):
                operators.add_local_admin(coordinator.records, name, identity.certificate_hash(certificate))
                files.write(certificate_out, certificate + coordinator.pki.fleet_bundle, 0o600)
        return coordinator.pki.ca_cert_hash
    finally:
        coordinator.close()


async def run(
    state_dir: Path, listen: str, enrolment_port: int, fleet_port: int, metrics_port: int | None = None
) -> None:
    """Serve until SIGTERM or SIGINT. Without `metrics_port`, no metrics are served."""
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # a connection uses three, and the default is 1,024
    election = LeaderElection(
        state_dir,
        listen,
        lambda store: with_features(
            Coordinator(state_dir, store, enrolment_port=enrolment_port, fleet_port=fleet_port)
        ),
    )
    work = asyncio.create_task(election.run())
    heartbeat = asyncio.create_task(watchdog(election.summary))
    metrics = None if metrics_port is None else asyncio.create_task(Supervisor().run(Endpoint(election, metrics_port)))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, work.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await work
    notify("STOPPING=1")
    heartbeat.cancel()
    if metrics is not None:
        metrics.cancel()


def main() -> None:
    """Run a kubefort-coordinator command."""
    arguments = parser().parse_args()
    log.setup(arguments.log_level)
    try:
        if arguments.command == "setup":
            print(setup(arguments.state_dir, arguments.address, arguments.operator_csr, arguments.operator_cert_out))
        elif arguments.command == "backup":
            warning = write_backup(arguments.state_dir, arguments.file, _read_secret())
            print(Pki(arguments.state_dir).all_ca_cert_hashes()[-1], warning, sep="\n")
        elif arguments.command == "prepare-restore":
            secret, request = _read_secret(), document.decode(sys.stdin.readline(), RestoreRequest, "standard input")
            print(document.encode(prepare_restore(arguments.state_dir, secret, request)).decode())
        elif arguments.command == "restore":
            print(
                restore_backup(
                    arguments.state_dir, arguments.file, _read_secret(), arguments.address, arguments.trusted
                )
            )
        elif arguments.command == "describe":
            found = describe_state(
                arguments.state_dir, arguments.backup, arguments.s3_endpoint, arguments.downloads, arguments.trusted
            )
            print(document.encode(found).decode())
        elif arguments.command == "power":
            work = local_power(arguments.state_dir, arguments.host, on=arguments.on, force=arguments.force)
            print(document.encode(asyncio.run(work)).decode())
        elif arguments.command == "etcd-status":
            print(document.encode(asyncio.run(local_etcd_status(arguments.state_dir))).decode())
        elif arguments.command == "snapshots":
            print(document.encode(list_snapshots(arguments.state_dir)).decode())
        else:
            ports = (
                arguments.enrolment_port,
                arguments.fleet_port,
                None if arguments.no_metrics else arguments.metrics_port,
            )
            asyncio.run(run(arguments.state_dir, arguments.listen, *ports))
    except KubefortError as error:
        sys.exit(f"kubefort-coordinator: {error}")


if __name__ == "__main__":
    main()
