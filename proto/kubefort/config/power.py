"""Validate `hosts[].bmc` and `fencing`, and read the files that they name."""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from kubefort.config.host_files import read_text_file, require_certificates
from kubefort.config.problem import ConfigProblem
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import HostEntry
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.power import Bmc, BmcAddress, Fencing, parse_address, uuid_forms

_MAX_USERNAME_BYTES = {"ipmi": 16, "redfish": 256}
_MAX_PASSWORD_BYTES = {"ipmi": 20, "redfish": 256}


def fencing_errors(fencing: Fencing) -> Iterator[ConfigProblem]:
    """Yield the errors in `fencing`."""
    if fencing.max_missing < 1:
        yield ConfigProblem("fencing.maxMissing", f"expected at least 1, found {fencing.max_missing}")


def bmc_errors(bmcs: Mapping[str, Bmc | None]) -> Iterator[ConfigProblem]:
    """Yield the errors of each BMC, and those of two hosts that share one. `bmcs` has each host's path as its key.

    A message never quotes an invalid address, which may hold a password.
    """
    host_by_uuid: dict[str, str] = {}
    host_by_address: dict[BmcAddress, str] = {}
    for host, bmc in bmcs.items():
        if bmc is None:
            continue
        path = f"{host}.bmc"
        address = parse_address(bmc.address)
        if address is None:
            forms = "redfish://HOST[:PORT][/redfish/v1/Systems/ID] or ipmi://HOST[:PORT]"
            yield ConfigProblem(f"{path}.address", f"expected {forms}, with HOST in lowercase and without credentials")
            continue
        yield from _field_errors(path, bmc, address)

        if byte_orders := uuid_forms(bmc.system_uuid):
            # Firmware writes a UUID in one of several byte orders. The smallest of them serves as a common key.
            first_host = host_by_uuid.setdefault(min(byte_orders), host)
            if first_host != host:
                message = f"{first_host} has the same UUID, so it identifies neither machine"
                yield ConfigProblem(f"{path}.systemUUID", message)

        sharing_hosts = [name for earlier, name in host_by_address.items() if _may_be_same_machine(earlier, address)]
        if sharing_hosts:
            message = f"{sharing_hosts[0]} has the same BMC; give each host its own BMC or Redfish system"
            yield ConfigProblem(f"{path}.address", message)
        host_by_address[address] = host


def _may_be_same_machine(first: BmcAddress, second: BmcAddress) -> bool:
    """Return whether two addresses name one BMC, and do not name two different Redfish systems of it."""
    if first.host != second.host or first.port != second.port or first.protocol != second.protocol:
        return False
    return not first.system or not second.system or first.system == second.system


def _field_errors(path: str, bmc: Bmc, address: BmcAddress) -> Iterator[ConfigProblem]:
    limit = _MAX_USERNAME_BYTES[address.protocol]
    if ":" in bmc.username or not bmc.username.isprintable() or not 0 < len(bmc.username.encode()) <= limit:
        yield ConfigProblem(
            f"{path}.username", f"expected 1 to {limit} characters, without a colon or control characters"
        )
    if bmc.system_uuid and not uuid_forms(bmc.system_uuid):
        message = "expected the UUID that `kfctl doctor` shows, and not a vendor's placeholder"
        yield ConfigProblem(f"{path}.systemUUID", message)
    if not bmc.password_file:
        yield ConfigProblem(f"{path}.passwordFile", "expected the name of a file")

    fingerprint = bmc.certificate_sha256
    if address.protocol == "ipmi" and (bmc.ca_file or fingerprint):
        yield ConfigProblem(path, "IPMI has no certificates; remove caFile and certificateSHA256")
    elif bmc.ca_file and fingerprint:
        yield ConfigProblem(path, "set caFile or certificateSHA256, not both")
    elif fingerprint and not re.fullmatch(r"[0-9a-fA-F]{2}(:?[0-9a-fA-F]{2}){31}", fingerprint):
        yield ConfigProblem(f"{path}.certificateSHA256", "expected 64 hexadecimal digits, with or without colons")


def read(hosts: Iterable[HostEntry], directory: Path) -> dict[str, bytes]:
    """Return the content of each file that valid BMC settings name, by name. Relative names start at `directory`.

    Raises InvalidInput if a file is unreadable, or holds no certificate or no valid password.
    """
    contents: dict[str, bytes] = {}
    bmcs = [host.bmc for host in hosts if host.bmc]
    for bmc in bmcs:
        if not is_stored(bmc.password_file):
            contents[bmc.password_file] = _read_password(directory / bmc.password_file, bmc)
        if bmc.ca_file and not is_stored(bmc.ca_file):
            contents[bmc.ca_file] = read_text_file(directory / bmc.ca_file)
            require_certificates(directory / bmc.ca_file, contents[bmc.ca_file])
    return contents


def _read_password(path: Path, bmc: Bmc) -> bytes:
    """Return a password file. Raises InvalidInput unless it has one line that is short enough for the protocol."""
    content = read_text_file(path)
    protocol = bmc.address.partition(":")[0]
    limit = _MAX_PASSWORD_BYTES[protocol]
    if not re.fullmatch(rb"[^\0\r\n]{1,%d}[\r\n]*" % limit, content):
        hint = f"write one line of 1 to {limit} bytes to this file"
        raise InvalidInput(f"{path} is not a valid password for {bmc.address}", hint)
    return content
