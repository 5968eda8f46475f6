"""A host's baseboard management controller (BMC), what it reports, and the settings of unattended fencing. No I/O."""

import ipaddress
import re
from typing import Literal, NamedTuple
from uuid import UUID

from msgspec import field

from kubefort.model.document import Document

PowerState = Literal["on", "off", "unknown"]
"""A host that is still powering off is "on"."""
Identity = Literal["matches", "differs", "unknown"]
"""Whether the system UUID that a BMC reports is the host's."""
PowerFailure = Literal["", "no-bmc", "unreachable", "timeout", "login", "certificate", "bad-answer", "identity"]
"""Why a BMC was not read or a host was not switched. Only an attempt to switch fails with "identity"."""

_ADDRESS = re.compile(
    r"(redfish|ipmi)://([a-z0-9](?:[-a-z0-9.]{0,251}[a-z0-9])?|\[[0-9a-f:]{2,39}\])(?::([0-9]{1,5}))?"
    r"(/redfish/v1/Systems/\w[-\w.:]{0,127})?/?",
    re.ASCII,
)
_DEFAULT_PORTS = {"redfish": 443, "ipmi": 623}
_PLACEHOLDERS = (
    "03000200040005000006000700080009",
    "12345678123456789012cddeefaabbcc",
    "000102030405060708090a0b0c0d0e0f",
)
"""System UUIDs that firmware vendors leave in many boards."""


class Bmc(Document, frozen=True):
    """The BMC that switches a host's power."""

    address: str
    """`redfish://HOST[:PORT][/redfish/v1/Systems/ID]`, which uses HTTPS, or `ipmi://HOST[:PORT]` for IPMI 2.0."""
    username: str
    """User name."""
    password_file: str
    """File with the password, relative to cluster.yaml."""
    ca_file: str = ""
    """PEM file with the CA of a Redfish certificate, relative to cluster.yaml. If empty, the system's CAs."""
    certificate_sha256: str = field(default="", name="certificateSHA256")
    """SHA-256 fingerprint of the Redfish certificate, instead of `caFile`."""
    require_uuid: bool = field(default=True, name="requireUUID")
    """With `false`, the host is also switched off if the BMC or the host reports no usable system UUID."""
    system_uuid: str = field(default="", name="systemUUID")
    """The UUID that the BMC must report, if that is not the host's SMBIOS UUID."""


class Fencing(Document, frozen=True):
    """When hosts are fenced and powered on unattended."""

    enabled: bool = False
    """Whether hosts with a `bmc` are fenced and powered on unattended."""
    max_missing: int = 1
    """No host is fenced while more than this number of hosts are missing. At least 1."""


class PowerReading(Document, frozen=True):
    """What a host's BMC reported.

    Attributes:
        state: The power of the machine behind the BMC, which may be another host's. See `host_state`.
        failure: Why the state is unknown, or "".
        message: The failure, or why the identity does not match, for people. It holds no credential.
        time: When the BMC was asked, in seconds since 1970.
        trusted: Whether the machine counts as the host: the identity matches, or is unknown and not required.
    """

    state: PowerState = "unknown"
    identity: Identity = "unknown"
    failure: PowerFailure = ""
    message: str = ""
    time: float = 0.0
    trusted: bool = False

    @property
    def host_state(self) -> PowerState:
        """Return the power of the host itself. Only "off" from here confirms that the host is off."""
        return self.state if self.trusted else "unknown"


class BmcAddress(NamedTuple):
    """The parts of `Bmc.address`. An IPv6 `host` has no brackets. `system` is a Redfish path, or ""."""

    protocol: str
    host: str
    port: int
    system: str


def parse_address(address: str) -> BmcAddress | None:
    """Return the parts of a BMC's address, or None if the address is not valid."""
    match = _ADDRESS.fullmatch(address)
    if match is None:
        return None
    protocol, written_host, written_port, system = match.groups(default="")
    host = written_host.strip("[]")
    port = int(written_port) if written_port else _DEFAULT_PORTS[protocol]
    if not 1 <= port <= 65535:
        return None
    if system and protocol == "ipmi":
        return None

    # What looks like an IP address must be a valid one: the resolver would read 010.0.0.1 as 8.0.0.1.
    looks_like_ip_address = written_host.startswith("[") or re.fullmatch(r"[0-9.]+", written_host)
    if looks_like_ip_address:
        try:
            ipaddress.ip_address(host)
        except ValueError:
            return None
    return BmcAddress(protocol, host, port, system)


def uuid_forms(text: str) -> frozenset[str]:
    """Return a system UUID in each byte order that firmware uses, or nothing if it is missing or a placeholder.

    SMBIOS 2.6 reverses each of the first three fields of RFC 4122, and IPMI 2.0 (section 20.8) all 16 bytes.
    """
    try:
        given = UUID(text)
    except ValueError:
        return frozenset()
    # The text may be in any of the orders, so the two reversals are combined. `bytes_le` is the one of SMBIOS.
    forms = {given, UUID(bytes=given.bytes_le)}
    forms |= {UUID(bytes=form.bytes[::-1]) for form in forms}
    forms |= {UUID(bytes=form.bytes_le) for form in forms}
    # A filler such as all 00 or all FF has at most two different bytes.
    is_filler = len(set(given.bytes)) <= 2
    if is_filler or any(form.hex in _PLACEHOLDERS for form in forms):
        return frozenset()
    return frozenset(map(str, forms))
