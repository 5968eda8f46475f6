"""Set up and start the coordinator on this host, and create the operator credentials for kfctl."""

import os
import tempfile
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.firewall import firewalls, rules
from kubefort.kubeadm.addresses import host_port
from kubefort.model.hosts import coordinators
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.pki import fleet_ca, identity
from kubefort.pki.identity import Identity
from kubefort.system import file_status, files, paths
from kubefort.system.process import CommandFailed, run

from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.api.credentials import Operator
from kfctl.cli import contexts
from kfctl.local import this_host

BINARY = "kubefort-coordinator"
UNIT = "kubefort-coordinator.service"
_START_TIMEOUT_S = 60
_COMMAND_NOT_FOUND = 127


async def coordinator(address: str, config: Path, *, moved: bool = False) -> Operator:
    """Set up and start the coordinator at `address`, and return the operator credentials in `config`.

    Creates new credentials if they are missing, expired, revoked, or were issued by an earlier coordinator on this
    host. Raises Unavailable if the coordinator does not start, and InvalidInput if its package is not installed.
    With `moved`, credentials that name only other hosts are replaced too.
    """
    if is_replica():
        return await _operator_of_replica(config)
    saved = _saved_operator(config)
    if saved is None:
        operator = await _create_operator(address)  # this sets up the coordinator too
        credentials.save(config, operator)
        await _start(address)
        return operator
    setup_output = await _setup(address)
    ca_cert_hash = setup_output.strip().rpartition("\n")[2]  # the last line
    await _start(address)
    if _fits(saved, address, ca_cert_hash, moved=moved) and await _is_accepted(saved):
        return saved
    operator = await _create_operator(address)
    credentials.save(config, operator)
    return operator


async def _start(address: str) -> None:
    await this_host.start_service(UNIT)
    await this_host.wait_for_port(address, paths.FLEET_PORT, _START_TIMEOUT_S, "the coordinator", UNIT)


def _fits(operator: Operator, address: str, ca_cert_hash: str, *, moved: bool) -> bool:
    """Return whether saved credentials are for the coordinator at `address`, whose CA has this hash."""
    if identity.certificate_hash(operator.identity.ca) != ca_cert_hash:
        return False
    # Credentials from a rotation of the fleet CA have two CAs. A restored coordinator may not know the newer one.
    if len(fleet_ca.certificates(operator.identity.ca)) > 1:
        return False
    if moved:
        return host_port(address, paths.FLEET_PORT) in operator.address.split(",")
    return True


def is_replica() -> bool:
    """Return whether this host runs one of the cluster's several coordinators, and the user may read its state."""
    return (
        not contexts.is_remote()
        and file_status.is_visible(paths.REPLICA)
        and not file_status.is_visible(paths.DATABASE)
    )


def is_only_coordinator() -> bool:
    """Return whether this host runs the cluster's only coordinator, and the user may read its state."""
    return not contexts.is_remote() and file_status.is_visible(paths.DATABASE)


def is_root_on_coordinator() -> bool:
    """Return whether kfctl runs as root on a host that has the state of one of the cluster's coordinators."""
    return not contexts.is_remote() and os.geteuid() == 0 and file_status.is_dir(paths.COORDINATOR)


async def _operator_of_replica(config: Path) -> Operator:
    """Return the credentials in `config` or, if they no longer work, those that root has on each of these hosts."""
    await this_host.start_service(UNIT)
    operator = _saved_operator(config)
    if operator is None or not await _is_accepted(operator):
        files.remove(config)  # without kfctl.json, `load` falls back to root's credentials
        operator = credentials.load(config)
    return operator


async def open_ports(address: str) -> None:
    """Open the coordinator's ports in firewalld and ufw, for hosts that connect before the agent has opened them."""
    await firewalls.apply(rules.for_coordinator(address))


async def close_ports() -> None:
    """Undo `open_ports`, unless the coordinator still runs on this host."""
    is_active = await run("systemctl", "is-active", "--quiet", UNIT, check=False)
    if is_active.code != 0:
        await firewalls.remove(rules.COORDINATOR)


async def _setup(address: str, *flags: str) -> str:
    """Run `kubefort-coordinator setup` and return its output, which ends with the CA certificate hash."""
    return await call("cannot set up the coordinator", "setup", "--address", address, *flags)


async def call(failure: str, *arguments: str, stdin: str = "", timeout: float = 120.0) -> str:
    """Run `kubefort-coordinator` and return its output. Raises KubefortError with `failure` and its stderr."""
    try:
        return (await run(BINARY, *arguments, timeout=timeout, stdin=stdin.encode())).stdout
    except CommandFailed as error:
        if error.code == _COMMAND_NOT_FOUND:
            raise InvalidInput(f"{BINARY} is not installed on this host", "install the package kubefort") from error
        raise KubefortError(f"{failure}: {_error_message(error.stderr) or error}") from error


async def _create_operator(address: str) -> Operator:
    """Create operator credentials. The private key leaves this process only when kfctl.json is written."""
    with tempfile.TemporaryDirectory(prefix="kfctl-") as directory:
        csr_file = Path(directory) / "operator.csr"
        certificate_file = Path(directory) / "operator.pem"
        key = identity.new_key()
        files.write(csr_file, identity.new_csr(key, _operator_name()), 0o600)
        await _setup(address, "--operator-csr", str(csr_file), "--operator-cert-out", str(certificate_file))
        return _read_operator(host_port(address, paths.FLEET_PORT), key, certificate_file)


async def _is_accepted(operator: Operator) -> bool:
    """Return whether the coordinator still accepts this operator's certificate as an admin's."""
    if operator.identity.lifetime_remaining <= 0:
        return False
    try:
        async with Client(operator) as client:
            await client.wait_for_leader(coordinators.ELECTION_S)
            overview = await client.overview(NO_HOSTS)
            return not overview.redacted  # only an admin gets the whole overview
    except Refused:
        return False


def _saved_operator(config: Path) -> Operator | None:
    try:
        return credentials.load(config)
    except Unavailable:
        return None


def _operator_name() -> str:
    return f"{os.environ.get('SUDO_USER') or 'root'}@{this_host.hostname()}"


def _error_message(stderr: str) -> str:
    """Return the error message of `kubefort-coordinator` without the binary's name."""
    return stderr.strip().removeprefix(f"{BINARY}: ")


def _read_operator(address: str, key: str, certificate_file: Path) -> Operator:
    """Build the credentials from the file that `setup` wrote: the operator certificate, then the CA bundle."""
    certificates = fleet_ca.certificates(certificate_file.read_text())
    if len(certificates) < 2:
        raise KubefortError(
            f"`{BINARY} setup` wrote {len(certificates)} certificates, expected at least 2",
            f"check that kfctl and {BINARY} have the same version",
        )
    operator_certificate, *ca_certificates = certificates
    return credentials.admitted(address, Identity(key, operator_certificate, "".join(ca_certificates)))
