"""The interface between the agent and kubefort-vip for Service addresses: two files and a status document.

The agent writes a ServicesFile (mode 0600, because it contains keys) and a Forwarding file. kubefort-vip reloads each
when it changes. On a Unix socket of its own, it answers the VipRequest "status" with a ServicesReply.
"""

import functools
import ipaddress
from pathlib import Path

import msgspec

from kubefort.errors import InvalidInput
from kubefort.model.network import vip

CONFIG_PATH = Path("/etc/kubefort/vip-services.json")
SOCKET_PATH = vip.SOCKET_PATH.with_name("services.sock")
FORWARDING_PATH = vip.SOCKET_PATH.with_name("forwarding.json")
"""In /run, so that it does not outlive the kernel's rules that it describes."""


class SharedAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, omit_defaults=True):
    """A Service address. See kubefort.model.network.service_addresses.ServiceAddress.

    Attributes:
        interface: The interface on which this host answers for the address, or "" if it has none in that network.
        local: Whether the Service's externalTrafficPolicy is Local.
    """

    address: str
    interface: str
    candidates: tuple[str, ...]
    draining: tuple[str, ...] = ()
    revision: int = 0
    local: bool = False

    def __post_init__(self) -> None:
        _require_addresses(self.address, *self.candidates, *self.draining)
        if self.interface:
            _require_interface(self.interface)


class AnnouncedAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, omit_defaults=True):
    """A Service address of a BGP pool. If it is `leaving`, other nodes are to replace this one.

    `peers` are the other nodes that announce it, or did so lately, by their address in the same IP family.
    """

    address: str
    local: bool = False
    leaving: bool = False
    peers: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _require_addresses(self.address, *self.peers)


class ServicesFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The Service addresses of one host, /etc/kubefort/vip-services.json.

    Attributes:
        interface: The interface for advertisements, which has the host's advertise address `source`.
        second_address: The host's address in the other IP family, to which peers forward connections of that family.
        drain_s: How long a former holder reports an address as draining.
        preempt_delay_s: How long a host that returns waits before it takes its addresses back.
        unresponsive_s: How long nft may run, and how long the agent may leave the Forwarding file untouched before the
            endpoints of Local Services are unknown.
        announced: The addresses of BGP pools. Left out if there are none, so that an older kubefort-vip reads the file.
    """

    interface: str
    source: str
    vrid: int
    auth: vip.VipAuth
    addresses: tuple[SharedAddress, ...]
    second_address: str = ""
    interval_ms: int = vip.ADVERTISEMENT_INTERVAL_MS
    drain_s: float = float(vip.DRAIN_S)
    preempt_delay_s: float = 5.0
    unresponsive_s: float = vip.RESET_AFTER_S
    announced: tuple[AnnouncedAddress, ...] | msgspec.UnsetType = msgspec.UNSET

    def __post_init__(self) -> None:
        _require_interface(self.interface)
        _require_addresses(self.source)
        if self.second_address:
            _require_addresses(self.second_address)
        if self.auth.mode != "enforce":
            raise ValueError(f"the authentication mode is {self.auth.mode}, expected enforce")
        if not 1 <= self.vrid <= 255:
            raise ValueError(f"vrid {self.vrid} must be between 1 and 255")
        if self.interval_ms % 10 != 0 or not 10 <= self.interval_ms <= 1000:
            raise ValueError(f"interval_ms {self.interval_ms} must be a multiple of 10 between 10 and 1000")

        source_is_ipv6 = ":" in self.source
        for shared in self.addresses:
            for node in (*shared.candidates, *shared.draining):
                node_is_ipv6 = ":" in node
                if node_is_ipv6 != source_is_ipv6:
                    raise ValueError("source, candidates and draining must not mix IPv4 and IPv6")

    @property
    def announced_addresses(self) -> tuple[AnnouncedAddress, ...]:
        """Return the addresses of BGP pools, also if the file leaves `announced` out."""
        return self.announced or ()


class Forwarding(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses whose traffic this host can forward. `unsure` ones had a local endpoint when it was last known."""

    ready: frozenset[str] = frozenset()
    unsure: frozenset[str] = frozenset()

    def can_forward(self, address: str) -> bool:
        """Return whether the address is ready or unsure."""
        return address in self.ready or address in self.unsure


class ServicesStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the Service addresses in kubefort-vip. See kubefort.model.hosts.status.ServiceAddressStatus.

    Attributes:
        draining: The addresses that this host handed over less than `drain_s` ago, or announces as LEAVING.
        forwarding: Address → the former holder to which this host forwards connections that it does not know.
        rejected: The number of rejected advertisements by cause, as in VipStatus.
    """

    held: tuple[str, ...] = ()
    draining: tuple[str, ...] = ()
    unable: tuple[str, ...] = ()
    conflicts: dict[str, str] = {}
    forwarding: dict[str, str] = {}
    silent_peers: tuple[str, ...] = ()
    key_ids: tuple[int, ...] = ()
    send_key_id: int = 0
    sent: int = 0
    received: int = 0
    rejected: dict[str, int] = {}
    warnings: tuple[str, ...] = ()


class ServicesReply(msgspec.Struct, frozen=True, kw_only=True):
    """The reply on the status socket for Service addresses."""

    ok: bool
    status: ServicesStatus


def _require_addresses(*addresses: str) -> None:
    for address in addresses:
        if not _is_canonical(address):
            raise ValueError(f"{address!r} is not an IP address in its canonical form")


# kubefort-vip reloads the file between two advertisements, and ipaddress is slow.
@functools.lru_cache(maxsize=8192)
def _is_canonical(address: str) -> bool:
    return "%" not in address and str(ipaddress.ip_address(address)) == address


def _require_interface(name: str) -> None:
    has_forbidden_character = not name.isprintable() or any(character in name for character in '/ "\\')
    if not 0 < len(name) <= 15 or has_forbidden_character:
        raise ValueError(f"invalid interface name {name!r}")


def load(path: Path) -> ServicesFile | None:
    """Read and validate the file, or return None if it does not exist. Raises InvalidInput."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=ServicesFile)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(f"cannot load the Service addresses from {path}: {error}") from error


def load_forwarding(path: Path) -> Forwarding:
    """Read the file. If it is missing or invalid, the host can forward nothing."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Forwarding)
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return Forwarding()
