"""The coordinator on this host: its setup, its service, and the operator's identity for kfctl."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from kubefort.errors import InvalidInput, KubefortError, Refused, Unavailable
from kubefort.kubeadm.addresses import host_port
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system import files, paths
from kubefort.system.process import CommandFailed, run

from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.api.credentials import Operator
from kfctl.local import this_host

BINARY = "kubefort-coordinator"
UNIT = "kubefort-coordinator.service"


async def coordinator(address: str, config: Path) -> Operator:
    """Set up and start the coordinator at `address`; returns the operator of `config`, made here where it is missing.

    An operator of another coordinator, one that was on this host before, is replaced, and so is one whose certificate
    has ended or was revoked. Raises Unavailable where the coordinator does not come up, InvalidInput where its package
    is not installed.
    """
    pin = (await _setup(address)).strip().rpartition("\n")[2]
    await this_host.start_service(UNIT)
    await this_host.wait_for_port(address, paths.FLEET_PORT, 60, "the coordinator", UNIT)
    who = _known(config)
    if who is None or identity.certificate_hash(who.identity.ca) != pin or not await _counts(who):
        who = await _admit(address)
        credentials.save(config, who)
    return who


async def _setup(address: str, *more: str) -> str:
    """Run `kubefort-coordinator setup`; it prints the pin of its authority."""
    return await call("the coordinator cannot be set up", "setup", "--address", address, *more)


async def call(complaint: str, *arguments: str, stdin: str = "") -> str:
    """What `kubefort-coordinator` prints; raises KubefortError with the complaint, and what the program said."""
    try:
        return (await run(BINARY, *arguments, timeout=120, stdin=stdin.encode())).stdout
    except CommandFailed as error:
        if error.code == 127:
            raise InvalidInput(
                f"{BINARY} is not installed on this host", "install the package kubefort-coordinator"
            ) from error
        raise KubefortError(f"{complaint}: {_last_words(error.stderr) or error}") from error


async def _admit(address: str) -> Operator:
    """A new operator, whose key never leaves this process but for kfctl.json."""
    with tempfile.TemporaryDirectory(prefix="kfctl-") as directory:
        request, answer = Path(directory) / "operator.csr", Path(directory) / "operator.pem"
        key = identity.new_key()
        files.write(request, identity.new_csr(key, _name()), 0o600)
        await _setup(address, "--operator-csr", str(request), "--operator-cert-out", str(answer))
        return _operator(host_port(address, paths.FLEET_PORT), key, answer)


async def _counts(who: Operator) -> bool:
    """Whether the coordinator still takes this operator's certificate."""
    if who.identity.lifetime_remaining <= 0:
        return False
    try:
        async with Client(who) as client:
            await client.overview()
    except Refused:
        return False
    return True


def _known(config: Path) -> Operator | None:
    try:
        return credentials.load(config)
    except Unavailable:
        return None


def _name() -> str:
    return f"{os.environ.get('SUDO_USER') or 'root'}@{this_host.hostname()}"


def _last_words(stderr: str) -> str:
    """What the program said at its end, without its name."""
    return stderr.strip().removeprefix(f"{BINARY}: ")


def _operator(address: str, key: str, answer: Path) -> Operator:
    """The identity that `setup` wrote: the operator's certificate, then the authority's."""
    end = "-----END CERTIFICATE-----\n"
    parts = [part + end for part in answer.read_text().split(end) if part.strip()]
    if len(parts) != 2:
        raise KubefortError(f"`{BINARY} setup` wrote {len(parts)} certificates, expected 2", "are the versions equal?")
    return credentials.admitted(address, Identity(key, parts[0], parts[1]))
