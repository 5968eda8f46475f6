"""Validate `hosts[].bmc` and `fencing`, and read the files that they name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from kubefort.config.host_files import read_file, require_certificates
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import HostEntry
from kubefort.model.settings.host_files import is_stored
from kubefort.model.settings.power import Bmc, BmcAddress, Fencing, parse_address, uuid_forms

_MAX_USERNAME_BYTES = {"ipmi": 16, "redfish": 256}
_MAX_PASSWORD_BYTES = {"ipmi": 20, "redfish": 256}


def fencing_errors(fencing: Fencing) -> Iterator[tuple[str, str]]:
    """Yield (cluster.yaml path, message) for each error."""
    if fencing.max_missing < 1:
        yield "fencing.maxMissing", f"expected at least 1, found {fencing.max_missing}"


def bmc_errors(bmcs: Mapping[str, Bmc | None]) -> Iterator[tuple[str, str]]:
    """Yield (cluster.yaml path, message) for each error. `bmcs` has the path of each host as its key.

    A message never quotes an invalid address, which may hold a password.
    """
    seen: dict[tuple[str, str, int], dict[str, str]] = {}
    pinned: dict[str, str] = {}
    for host, bmc in bmcs.items():
        if bmc is None:
            continue
        if (address := parse_address(bmc.address)) is None:
            forms = "redfish://HOST[:PORT][/redfish/v1/Systems/ID] or ipmi://HOST[:PORT]"
            yield f"{host}.bmc.address", f"expected {forms}, with HOST in lowercase and without credentials"
            continue
        yield from ((f"{host}.bmc{field}", message) for field, message in _errors(bmc, address))
        if (uuids := uuid_forms(bmc.system_uuid)) and (other := pinned.setdefault(min(uuids), host)) != host:
            yield f"{host}.bmc.systemUUID", f"{other} has the same UUID, so it identifies neither machine"
        systems = seen.setdefault(address[:3], {})
        if others := [name for system, name in systems.items() if address.system in ("", system) or not system]:
            yield (
                f"{host}.bmc.address",
                f"{others[0]} has the same BMC; give each host its own BMC or Redfish system",
            )
        systems[address.system] = host


def _errors(bmc: Bmc, address: BmcAddress) -> Iterator[tuple[str, str]]:
    limit = _MAX_USERNAME_BYTES[address.protocol]
    if ":" in bmc.username or not bmc.username.isprintable() or not 0 < len(bmc.username.encode()) <= limit:
        yield ".username", f"expected 1 to {limit} characters, without a colon or control characters"
    if bmc.system_uuid and not uuid_forms(bmc.system_uuid):
        yield ".systemUUID", "expected the UUID that `kfctl doctor` shows, and not a vendor's placeholder"
    if not bmc.password_file:
        yield ".passwordFile", "expected the name of a file"
    if address.protocol == "ipmi" and (bmc.ca_file or bmc.certificate_sha256):
        yield "", "IPMI has no certificates; remove caFile and certificateSHA256"
    elif bmc.ca_file and bmc.certificate_sha256:
        yield "", "set caFile or certificateSHA256, not both"
    elif not re.fullmatch(r"|[0-9a-fA-F]{2}(:?[0-9a-fA-F]{2}){31}", bmc.certificate_sha256):
        yield ".certificateSHA256", "expected 64 hexadecimal digits, with or without colons"


def read(hosts: Iterable[HostEntry], directory: Path) -> dict[str, bytes]:
    """Return the content of each file that valid BMC settings name, by name. Relative names start at `directory`.

    Raises InvalidInput if a file is unreadable, or holds no certificate or no valid password.
    """
    found: dict[str, bytes] = {}
    for bmc in (host.bmc for host in hosts if host.bmc):
        if not is_stored(name := bmc.password_file):
            found[name] = read_file(directory / name)
            limit = _MAX_PASSWORD_BYTES[bmc.address.partition(":")[0]]
            if not re.fullmatch(rb"[^\0\r\n]{1,%d}[\r\n]*" % limit, found[name]):
                hint = f"write one line of 1 to {limit} bytes to this file"
                raise InvalidInput(f"{directory / name} is not a valid password for {bmc.address}", hint)
        if (name := bmc.ca_file) and not is_stored(name):
            found[name] = read_file(directory / name)
            require_certificates(directory / name, found[name])
    return found
