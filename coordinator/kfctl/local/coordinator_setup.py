"""Set up and start the coordinator on this host, and create the operator credentials for kfctl."""

from __future__ import annotations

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
from kubefort.system import files, paths
from kubefort.system.process import CommandFailed, run

from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.api.credentials import Operator
from kfctl.local import this_host

BINARY = "kubefort-coordinator"
UNIT = "kubefort-coordinator.service"


async def coordinator(address: str, config: Path, *, moved: bool = False) -> Operator:
    """Set up and start the coordinator at `address`, and return the operator credentials in `config`.

    Creates new credentials if they are missing, expired, revoked, or were issued by an earlier coordinator on this
    host. Raises Unavailable if the coordinator does not start, and InvalidInput if its package is not installed.
    With `moved`, credentials that name only other hosts are replaced too.
    """
    if is_replica():
        return await _of_replica(config)
    ca_cert_hash = (await _setup(address)).strip().rpartition("\n")[2]
    await this_host.start_service(UNIT)
    await this_host.wait_for_port(address, paths.FLEET_PORT, 60, "the coordinator", UNIT)
    operator = _known(config)
    if (
        operator is None
        or identity.certificate_hash(operator.identity.ca) != ca_cert_hash
        or len(fleet_ca.certificates(operator.identity.ca)) > 1  # a restored coordinator may not know the newer CA
        or (moved and host_port(address, paths.FLEET_PORT) not in operator.address.split(","))
        or not await _is_accepted(operator)
    ):
        operator = await _admit(address)
        credentials.save(config, operator)
    return operator


def is_replica() -> bool:
    """Return whether this host runs one of several coordinators, and the user may read its state."""
    return os.path.exists(paths.REPLICA) and not os.path.exists(paths.DATABASE)


async def _of_replica(config: Path) -> Operator:
    """Return the credentials in `config` or, if they no longer work, those that root has on each of these hosts."""
    await this_host.start_service(UNIT)
    operator = _known(config)
    if operator is None or not await _is_accepted(operator):
        files.remove(config)
        operator = credentials.load(config)
    return operator


async def open_ports(address: str) -> None:
    """Open the coordinator's ports in firewalld and ufw, for hosts that connect before the agent has opened them."""
    await firewalls.apply(rules.for_coordinator(address))


async def close_ports() -> None:
    """Undo `open_ports`, unless the coordinator still runs on this host."""
    if (await run("systemctl", "is-active", "--quiet", UNIT, check=False)).code:
        await firewalls.remove(rules.COORDINATOR)


async def _setup(address: str, *more: str) -> str:
    """Run `kubefort-coordinator setup` and return its output, which ends with the CA certificate hash."""
    return await call("cannot set up the coordinator", "setup", "--address", address, *more)


async def call(failure: str, *arguments: str, stdin: str = "", timeout: float = 120.0) -> str:
    """Run `kubefort-coordinator` and return its output. Raises KubefortError with `failure` and its stderr."""
    try:
        return (await run(BINARY, *arguments, timeout=timeout, stdin=stdin.encode())).stdout
    except CommandFailed as error:
        if error.code == 127:
            raise InvalidInput(f"{BINARY} is not installed on this host", "install the package kubefort") from error
        raise KubefortError(f"{failure}: {_error_message(error.stderr) or error}") from error


async def _admit(address: str) -> Operator:
    """Create operator credentials. The private key leaves this process only when kfctl.json is written."""
    with tempfile.TemporaryDirectory(prefix="kfctl-") as directory:
        request = Path(directory) / "operator.csr"
        answer = Path(directory) / "operator.pem"
        key = identity.new_key()
        files.write(request, identity.new_csr(key, _name()), 0o600)
        await _setup(address, "--operator-csr", str(request), "--operator-cert-out", str(answer))
        return _operator(host_port(address, paths.FLEET_PORT), key, answer)


async def _is_accepted(operator: Operator) -> bool:
    """Return whether the coordinator still accepts this operator's certificate as an admin's."""
    if operator.identity.lifetime_remaining <= 0:
        return False
    try:
        async with Client(operator) as client:
            await client.wait_for_leader(coordinators.ELECTION_S)
            return not (await client.overview(NO_HOSTS)).redacted
    except Refused:
        return False


def _known(config: Path) -> Operator | None:
    try:
        return credentials.load(config)
    except Unavailable:
        return None


def _name() -> str:
    return f"{os.environ.get('SUDO_USER') or 'root'}@{this_host.hostname()}"


def _error_message(stderr: str) -> str:
    """Return the error message of `kubefort-coordinator` without the binary's name."""
    return stderr.strip().removeprefix(f"{BINARY}: ")


def _operator(address: str, key: str, answer: Path) -> Operator:
    """Build the credentials from the file that `setup` wrote: the operator certificate, then the CA bundle."""
    parts = fleet_ca.certificates(answer.read_text())
    if len(parts) < 2:
        raise KubefortError(
            f"`{BINARY} setup` wrote {len(parts)} certificates, expected at least 2",
            f"check that kfctl and {BINARY} have the same version",
        )
    return credentials.admitted(address, Identity(key, parts[0], "".join(parts[1:])))
