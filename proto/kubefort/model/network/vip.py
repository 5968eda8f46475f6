"""The interface between the agent and kubefort-vip: the configuration file and the status socket documents.

The agent writes a VipFile to /etc/kubefort/vip.json (mode 0600, because it contains keys). kubefort-vip reloads it when
it changes or on SIGHUP. On its Unix socket, kubefort-vip reads one VipRequest line and writes one VipReply line.
"""

import ipaddress
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import msgspec

from kubefort.errors import InvalidInput

CONFIG_PATH = Path("/etc/kubefort/vip.json")
SOCKET_PATH = Path("/run/kubefort-vip/vip.sock")
ADVERTISEMENT_INTERVAL_MS = 100
DRAIN_S = 30
MOVE_AFTER_S = 3
RESET_AFTER_S = 10
"""The defaults of `vip.intervalMs` and `failover` in cluster.yaml. kubefort-vip does not import the cluster's model."""
CONNECTIONS_PORT = 7445
"""The UDP port on which the holder of the virtual IP tells the backups its connections."""

AuthMode = Literal["off", "receive-only", "permissive", "enforce"]


_MAX_ADDRESSES = 20
_MAX_INTERFACE_NAME_LENGTH = 15


def _require_between(subject: str, value: float, low: int, high: int) -> None:
    if not low <= value <= high:
        raise ValueError(f"{subject} must be between {low} and {high}")


def _require_interface_name(name: str) -> None:
    if not 0 < len(name) <= _MAX_INTERFACE_NAME_LENGTH or "/" in name:
        raise ValueError(f"invalid interface name {name!r}")


def _require_address_count(addresses: tuple[str, ...]) -> None:
    if not 1 <= len(addresses) <= _MAX_ADDRESSES:
        raise ValueError(f"addresses needs 1 to {_MAX_ADDRESSES} entries")


class VipKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A key that authenticates advertisements. `secret` is 16 to 64 bytes in hexadecimal."""

    id: int
    secret: str

    def __post_init__(self) -> None:
        _require_between(f"key id {self.id}", self.id, 1, 255)
        try:
            size = len(bytes.fromhex(self.secret))
        except ValueError:
            raise ValueError(f"the secret of key {self.id} is not hexadecimal") from None
        if not 16 <= size <= 64:
            raise ValueError(f"the secret of key {self.id} has {size} bytes (expected 16 to 64)")


class VipAuth(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The authentication of advertisements (draft-cassen-vrrp-auth-hmac).

    The modes are:
        off: Do not send or accept signed advertisements.
        receive-only: Send unsigned; accept signed and unsigned.
        permissive: Send signed; accept signed and unsigned.
        enforce: Send signed; accept only signed.

    An invalid signature is always rejected, and so is a sequence number that does not increase.
    """

    mode: AuthMode = "off"
    keys: tuple[VipKey, ...] = ()
    send_key_id: int | None = None

    def __post_init__(self) -> None:
        key_ids = [key.id for key in self.keys]
        if len(set(key_ids)) != len(key_ids):
            raise ValueError("two keys have the same id")
        if self.mode != "off" and not key_ids:
            raise ValueError(f"authentication mode {self.mode} needs a key")
        if self.send_key_id is not None and self.send_key_id not in key_ids:
            raise ValueError(f"send_key_id {self.send_key_id} is not among the keys")
        if self.mode in ("permissive", "enforce") and self.send_key_id is None:
            raise ValueError(f"authentication mode {self.mode} needs send_key_id")

    @property
    def signing_key_id(self) -> int | None:
        """Return the ID of the key that signs what this host sends, or None if the mode sends unsigned."""
        return self.send_key_id if self.mode in ("permissive", "enforce") else None


class VipHealth(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The health check that makes this host eligible for the virtual IP: an HTTP GET that must return 200.

    Attributes:
        ca_file: If empty, the server certificate is not verified, which is safe only on loopback.
        ca_digest: `ca_file` is reloaded when this changes.
        server_name: The name to expect in the certificate, if it is not the URL's host.
        timeout_ms: How long a check waits if the previous one passed.
        retry_timeout_ms: How long a check waits if the previous one failed. It uses a new connection.
        rise: The number of consecutive successes after which a server is no longer down.
        fall: The number of consecutive failures, such as refused connections, after which a server is down.
        move_after_s: See kubefort.model.settings.cluster.Failover, also for `reset_after_s`.
        etcd: The address and port of the server's only etcd member, if that runs on this host.
    """

    url: str
    ca_file: str = ""
    ca_digest: str = ""
    server_name: str = ""
    interval_ms: int = 500
    timeout_ms: int = 1000
    retry_timeout_ms: int = 10_000
    rise: int = 2
    fall: int = 2
    move_after_s: float = MOVE_AFTER_S
    reset_after_s: float = RESET_AFTER_S
    etcd: tuple[str, int] | None = None

    def __post_init__(self) -> None:
        if not self.url.startswith(("https://", "http://")):
            raise ValueError(f"health url {self.url!r} is neither https:// nor http://")
        _require_between("health interval_ms", self.interval_ms, 50, 60_000)
        _require_between("health timeout_ms", self.timeout_ms, 50, 60_000)
        _require_between("health retry_timeout_ms", self.retry_timeout_ms, 50, 60_000)
        if not 0 < self.move_after_s <= self.reset_after_s:
            raise ValueError("health move_after_s must be between 0 and reset_after_s")
        if self.etcd is not None:
            etcd_address, etcd_port = self.etcd
            # This raises ValueError for an invalid address.
            ipaddress.ip_address(etcd_address)
            _require_between("the port of health etcd", etcd_port, 1, 65535)
        for count in (self.rise, self.fall):
            _require_between("health rise and fall", count, 1, 100)


class VipAnnounce(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Gratuitous ARP or unsolicited neighbour advertisements: one at once, `repeat` more, then every `refresh_s`."""

    repeat: int = 5
    interval_ms: int = 200
    refresh_s: int = 60

    def __post_init__(self) -> None:
        _require_between("announce repeat", self.repeat, 0, 100)
        _require_between("announce interval_ms", self.interval_ms, 10, 60_000)
        if not 0 <= self.refresh_s <= 86_400:
            raise ValueError("announce refresh_s must be between 0 (disabled) and 86400")


class VipRoute(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A route that moves with the virtual IP: through `gateway` if set, otherwise directly on the interface."""

    destination: str
    gateway: str = ""

    def __post_init__(self) -> None:
        # These raise ValueError for an invalid value.
        ipaddress.ip_network(self.destination)
        if self.gateway:
            ipaddress.ip_address(self.gateway)


class VipFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The configuration of kubefort-vip, /etc/kubefort/vip.json.

    Attributes:
        addresses: The advertised addresses: at most 20 CIDRs of one IP family, an IPv6 link-local address first.
        priority: 1 to 254. High, adjacent values (254, 253, ...) make planned moves fast.
        source: This host's own address on `vrrp_interface`.
        vrrp_interface: The interface for advertisements, if it is not `interface`, which gets the addresses.
        peers: The unicast peers. If empty, multicast is used.
        lifetime_s: How long the kernel keeps the address if the process stops renewing it. 0 means 1 s, or 2 s if
            the advertisement interval is one second.
        hold_s: How long after a planned move the previous holder does not take the address back.
        drain_s: How long the previous holder keeps serving existing connections, which the new holder forwards to it
            with `nft`. With 0, connections break at the move. After a move away from a slow server, there is no limit.
        extra_addresses: Addresses that move with the virtual IP but are not advertised. `routes` also move with it.
        other_vrids: VRIDs that are also accepted, while the group changes its VRID.
    """

    interface: str
    addresses: tuple[str, ...]
    vrid: int
    priority: int
    source: str
    peers: tuple[str, ...] = ()
    interval_ms: int = ADVERTISEMENT_INTERVAL_MS
    version: Literal[2, 3] = 3
    preempt: bool = False
    preempt_delay_s: float = 0.0
    auth: VipAuth = VipAuth()
    health: VipHealth | None = None
    announce: VipAnnounce = VipAnnounce()
    lifetime_s: int = 0
    hold_s: float = 60.0
    drain_s: int = DRAIN_S
    extra_addresses: tuple[str, ...] = ()
    routes: tuple[VipRoute, ...] = ()
    vrrp_interface: str = ""
    other_vrids: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        _require_interface_name(self.interface)
        if self.vrrp_interface:
            _require_interface_name(self.vrrp_interface)
        self._validate_addresses()
        for vrid in self.vrids:
            _require_between(f"vrid {vrid}", vrid, 1, 255)
        _require_between(f"priority {self.priority}", self.priority, 1, 254)
        _require_between("preempt_delay_s", self.preempt_delay_s, 0, 3600)
        _require_between("lifetime_s", self.lifetime_s, 0, 60)
        _require_between("hold_s", self.hold_s, 0, 86_400)
        _require_between("drain_s", self.drain_s, 0, 3600)
        self._validate_version_limits()

    def _validate_addresses(self) -> None:
        _require_address_count(self.addresses)
        ip_versions = {ipaddress.ip_interface(address).version for address in self.addresses}
        ip_versions |= {ipaddress.ip_address(address).version for address in (self.source, *self.peers)}
        if len(ip_versions) != 1:
            raise ValueError("addresses, source and peers must not mix IPv4 and IPv6")
        for address in self.extra_addresses:
            # This raises ValueError for an invalid address. Any IP family is allowed.
            ipaddress.ip_interface(address)
        if self.source in self.peers:
            raise ValueError(f"peers contains this host's own address {self.source}")

    def _validate_version_limits(self) -> None:
        """Require what fits in a packet: the interval has 8 bits of seconds (version 2) or 12 bits of centiseconds."""
        if self.version == 2:
            if ipaddress.ip_address(self.source).version != 4:
                raise ValueError("VRRP version 2 supports IPv4 only")
            if self.interval_ms % 1000 != 0 or not 1000 <= self.interval_ms <= 255_000:
                raise ValueError("version 2 needs whole seconds")
        elif self.interval_ms % 10 != 0 or not 10 <= self.interval_ms <= 40_950:
            raise ValueError(f"interval_ms {self.interval_ms} must be a multiple of 10 between 10 and 40950")

    @property
    def vrids(self) -> tuple[int, ...]:
        """Return the VRIDs that are accepted."""
        return (self.vrid, *self.other_vrids)

    @property
    def all_addresses(self) -> tuple[str, ...]:
        """Return all CIDRs that move with the virtual IP, whether they are advertised or not."""
        return (*self.addresses, *self.extra_addresses)


class AnycastFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The content of /etc/kubefort/vip.json with `vip.mode: bgp`.

    Attributes:
        addresses: The addresses to announce, without a prefix length. Clients use the first.
        source: This host's own address. `peers` are those of the other control-plane hosts.
        interfaces: The interfaces that must not answer ARP for the addresses.
        leaving: Withdraw gracefully, unless no other host answers at the address.
    """

    mode: Literal["bgp"]
    addresses: tuple[str, ...]
    source: str
    health: VipHealth
    peers: tuple[str, ...] = ()
    interfaces: tuple[str, ...] = ()
    leaving: bool = False

    def __post_init__(self) -> None:
        _require_address_count(self.addresses)
        addresses = (*self.addresses, self.source, *self.peers)
        for address in addresses:
            is_canonical = str(ipaddress.ip_address(address)) == address
            has_zone = "%" in address
            if not is_canonical or has_zone:
                raise ValueError("invalid address")
        if len({ipaddress.ip_address(address).version for address in addresses}) != 1:
            raise ValueError("addresses, source and peers must not mix IPv4 and IPv6")
        for name in self.interfaces:
            _require_interface_name(name)


class PeerStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A router in the same VRRP group, as of its last advertisement `ago_s` seconds ago."""

    address: str
    priority: int
    interval_ms: int
    ago_s: float
    adverts: int
    clock_offset_s: float | None = None


class HealthStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The result of the health check. `cause` is machine-readable, and `reason` is human-readable."""

    healthy: bool
    cause: Literal["", "unknown", "refused", "hung", "http", "tls", "error"] = ""
    reason: str = ""
    checks: int = 0
    failures: int = 0


class ConnectionStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The clients' connections to the virtual IP, which are reset after an unplanned move.

    Attributes:
        known: The length of the list that the holder has sent or a backup has received. Some may be closed by now.
        subscribers: The backups to which this holder sends its list.
        tickles: How often this host has prompted a client to reset a connection.
        resets: The connections that this host has aborted after it lost the address.
        rejected: The messages that were malformed, forged or replayed.
    """

    known: int = 0
    subscribers: int = 0
    tickles: int = 0
    resets: int = 0
    rejected: int = 0


class ForeignRouter(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A router whose advertisements were rejected. `cause` is a key of VipStatus.rejected; `message` is for people."""

    address: str
    cause: str
    message: str


VipEventReason = Literal["Initialize", "Backup", "Active", "Waiting", "Healthy", "Unhealthy", "AddressRestored"]


class VipEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A change in kubefort-vip at the Unix time `time`. `reason` is machine-readable; `message` is for people."""

    time: float
    reason: VipEventReason
    message: str


class VipStatus(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The status of kubefort-vip. Counters start at 0 when the process starts.

    `lost` counts late or missing advertisements of the active router. `rejected` is by cause: checksum, length, ttl,
    vrid, version, source, addresses, interval, auth-missing, auth-key, auth-forged, auth-replayed, ...

    With `vip.mode: bgp` there is no VRRP: `vrid` and the counters of advertisements are 0. Every host that offers the
    address to BIRD is an "active" `holder`, and has a `preference` (see kubefort.model.network.bgp). The others are
    "backup". This does not say whether a BGP session is established.
    """

    state: Literal["initialize", "backup", "active"]
    holder: bool
    reason: str
    since_s: float
    interface: str
    addresses: tuple[str, ...]
    vrid: int
    version: int
    priority: int
    effective_priority: int
    interval_ms: int
    active: str
    transitions: int
    sent: int
    received: int
    lost: int
    rejected: dict[str, int]
    peers: tuple[PeerStatus, ...]
    auth_mode: AuthMode
    auth_send_key_id: int | None
    health: HealthStatus
    foreign_routers: tuple[ForeignRouter, ...] = ()
    auth_key_ids: tuple[int, ...] = ()
    checksum: Literal["", "with-pseudo-header", "without-pseudo-header"] = ""
    draining: Literal["", "serving", "forwarding"] = ""
    connections: ConnectionStatus = ConnectionStatus()
    late_timers: int = 0
    worst_late_ms: float = 0.0
    real_time: bool = False
    warnings: tuple[str, ...] = ()
    events: tuple[VipEvent, ...] = ()
    other_vrids: tuple[int, ...] = ()
    preference: Literal["", "normal", "reduced", "leaving"] = ""


class VipRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A command on the status socket.

    The commands are:
        status: Return the VipStatus.
        move: Let `to` (or the next router) take over, and release the address when it advertises. Replies when done.
        leave: Release the address and leave the group, after the configuration file was removed.

    With BGP, "move" only lowers the preference for `hold_s` seconds. The socket for Service addresses
    accepts only "status" and, for BGP pools, such a "move".
    """

    command: Literal["status", "move", "leave"]
    to: str = ""
    hold_s: float | None = None

    def __post_init__(self) -> None:
        if self.to:
            ipaddress.ip_address(self.to)


class VipReply(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The reply to a VipRequest. `status` is the status after the command."""

    ok: bool
    message: str = ""
    status: VipStatus | None = None


class ObservedRouter(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A VRRP router of any group that was observed on the network segment."""

    address: str
    vrid: int
    version: int
    priority: int
    interval_ms: int
    addresses: tuple[str, ...]
    authenticated: bool


class VipProbe(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The result of `kubefort-vip probe`. `in_use` is empty if no host responds for the address."""

    speakers: tuple[ObservedRouter, ...]
    in_use: str


def decode(content: bytes, name: str = "vip.json") -> VipFile:
    """Parse and validate a VipFile. Raises InvalidInput that names the invalid field."""
    try:
        return msgspec.json.decode(content, type=VipFile)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{name} is not a valid virtual IP file: {error}") from error


def encode(document: VipFile | AnycastFile) -> bytes:
    """Encode the file deterministically."""
    return msgspec.json.format(msgspec.json.encode(document), indent=2) + b"\n"


def load(path: Path) -> VipFile:
    """Read and validate the file of a layer 2 address. Raises InvalidInput if it is invalid or unreadable."""
    config = load_any(path)
    if isinstance(config, AnycastFile):
        raise InvalidInput(f"{path} is for an address that is announced over BGP, not for VRRP")
    return config


def load_any(path: Path) -> VipFile | AnycastFile:
    """Read and validate the file of either mode. Raises InvalidInput if it is invalid or unreadable."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from error
    try:
        fields = msgspec.json.decode(content, type=dict[str, msgspec.Raw])
        # Only an AnycastFile has this field.
        if "mode" in fields:
            return msgspec.json.decode(content, type=AnycastFile)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidInput(f"{path} is not a valid virtual IP file: {error}") from error
    return decode(content, str(path))


def status_of(document: Mapping[str, object]) -> VipStatus | None:
    """Return the status without unknown fields, or None if it is empty or cannot be decoded.

    NodeStatus.vip is decoded leniently, because hosts can run a different version.
    """
    known_fields = {name: value for name, value in document.items() if name in VipStatus.__struct_fields__}
    try:
        return msgspec.convert(known_fields, VipStatus)
    except msgspec.ValidationError:
        return None
