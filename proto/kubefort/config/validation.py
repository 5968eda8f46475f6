"""Semantic validation of cluster settings. kfctl runs it before sending a request, the coordinator before acting.

Limits are those of kube-apiserver 1.36 (`--service-cluster-ip-range`: at most 20 bits of addresses), of kubeadm (at
least 10 Service addresses; a node's pod subnet is a /24 or /64), of RFC 1123 names, and of RFC 9568 (VRRP).
"""

import contextlib
import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from kubefort.config import addons, bgp, cis, host_files, kernel, node_settings, power, unattended
from kubefort.config.components import FALSE, component_problems
from kubefort.config.flag_check import value_problems
from kubefort.config.problem import ConfigProblem, Severity, has_errors
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import MAX_PORT, ip_version, parse_address
from kubefort.kubeadm.names import BALANCERS, PORTS, PROXY, components_of
from kubefort.kubeadm.node_pools import POOL_LABEL
from kubefort.kubeadm.ports import RESERVED_PORTS
from kubefort.kubeadm.proxy import needs_strict_arp
from kubefort.kubeadm.upgrades import max_unavailable_count, require_workload_patterns, untested_version_warning
from kubefort.model.network.service_addresses import (
    DEFAULT_POOL,
    MAX_POOL,
    MAX_POOLS,
    Address,
    AddressRange,
    ServiceLoadBalancer,
    parse_range,
    usable_addresses,
)
from kubefort.model.settings.cluster import (
    CONTROL_PLANE,
    Cluster,
    ComponentSettings,
    EtcdSnapshots,
    Failover,
    HostEntry,
    RebootSchedule,
    Taint,
    VirtualIP,
)
from kubefort.model.settings.named_addons import NamedAddon
from kubefort.model.text import is_number
from kubefort.model.versions import minor_only, parse
from kubefort.system import signatures

MAX_TRUSTED_KEYS = 16
MAX_NODE_POOLS = 64
NODE_PREFIX = {4: 24, 6: 64}
NODE_PREFIX_LIMITS = {4: (16, 28), 6: (48, 124)}
_NO_RUN_MODE = {
    "coredns": "runs as a Deployment",
    "kubelet": "always runs as a systemd service",
}

COMPONENTS = (*PORTS, PROXY, *_NO_RUN_MODE, *BALANCERS)
_SUBNET_SETTINGS = ("podSubnets", "serviceSubnets", "nodeCidrMaskSize")
_MAX_NODE_RANGE_BITS = 16
"""kube-controller-manager divides a pod subnet into at most 2**16 ranges."""
_MIN_SERVICE_BITS = 4
_MAX_SERVICE_BITS = 20
_POOL = "serviceLoadBalancer"
_SPECIAL_RANGES = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8")
_RANGE_EXAMPLES = "10.0.0.200-10.0.0.220, 10.0.0.192/28 or 10.0.0.200"

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Subnets = dict[str, Network]
"""The cluster.yaml path of each valid subnet, such as podSubnets[0] → the subnet."""

_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL_NAME = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")


_INTERFACE_NAME = re.compile(r"[^\s/:]{1,15}")

_BECH32_ALPHABET = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
_BECH32_GENERATOR = (0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)
_BECH32_AGE_PREFIX = (3, 3, 3, 0, 1, 7, 5)
"""The prefix "age" as the checksum covers it: the high bits of each letter, 0, and the low bits of each letter."""


def is_name(text: str) -> bool:
    """Return whether `text` is an RFC 1123 subdomain: dot-separated labels of lower-case letters, digits and '-'."""
    return 0 < len(text) <= 253 and all(_LABEL.fullmatch(part) for part in text.split("."))


HOST_NAME = 'lower-case letters, digits, "-" and dots, at most 63 characters'


def is_host_name(text: str) -> bool:
    """Return whether `text` is valid both as a node name and as a label value."""
    return is_name(text) and len(text) <= 63 and text.split(".")[0] != "localhost"


def suggest_host_name(text: str) -> str:
    """Return the valid node name that is closest to `text`."""
    name = re.sub(r"[^a-z0-9.]+", "-", text.lower())[:63]
    name = ".".join(part.strip("-") for part in name.split(".") if part.strip("-"))
    return name if is_host_name(name) else "node-1"


def check_host_name(text: str) -> str:
    """Return `text` if it is a valid node name. Raises InvalidInput otherwise."""
    if not is_host_name(text):
        raise InvalidInput(
            f'host name "{text}" is not a valid node name (expected {HOST_NAME})',
            f"run `hostnamectl set-hostname {suggest_host_name(text)}`, then re-run the command",
        )
    return text


def validate(cluster: Cluster, hosts: Iterable[HostEntry] = (), *, new: bool = False) -> list[ConfigProblem]:
    """Return all problems in the cluster settings and host entries, with cluster.yaml paths.

    Subnets cannot change, and an adopted cluster runs with what it has. So with `podNetwork: external`, as in every
    adopted cluster, overlaps and unusual sizes are errors only if the cluster is `new`.
    """
    hosts = tuple(hosts)
    problems = list(_basic_problems(cluster))
    if cluster.vip is not None:
        problems += _vip_problems(cluster.vip, hosts)
    problems += _load_balancer_problems(cluster)
    # In a running cluster, only the coordinator knows all labels of the hosts, which select their peers.
    problems += bgp.problems(cluster, hosts if new else ())
    problems += _failover_problems(cluster.failover)
    problems += _service_pool_problems(cluster, hosts)
    problems += _snapshot_problems(cluster.etcd_snapshots)
    problems += _reboot_schedule_problems(cluster.reboot_schedule)
    problems += unattended.patch_errors(cluster.patches)
    problems += unattended.notification_errors(cluster.notifications)
    problems += power.fencing_errors(cluster.fencing)
    problems += _external_ca_and_etcd_problems(cluster)
    problems += _subnet_problems(cluster, hosts, new=new)
    problems += _pod_network_problems(cluster)
    problems += addons.problems(cluster)
    problems += _san_problems("certSans", cluster.cert_sans)
    problems += _san_problems("etcdCertSans", cluster.etcd_cert_sans)
    problems += _trusted_key_problems(cluster.trusted_keys)
    for name, settings in cluster.components.items():
        problems += _name_and_run_mode_problems(name, settings)

    problems += kernel.errors(cluster)
    problems += host_files.errors(cluster)
    if not _has_error_in(problems, "registries.", "files"):
        problems += host_files.warnings(cluster)
    problems += value_problems(cluster)
    problems += _etcd_prefix_problems(cluster, new=new)
    if _has_error_in(problems, "kubernetesVersion"):
        # The profile's flags depend on the version.
        problems += component_problems(replace(cluster, profile="none"), hosts, RESERVED_PORTS)
    else:
        problems += component_problems(cluster, hosts, RESERVED_PORTS)
    problems += _host_problems(hosts)
    problems += _node_pool_problems(cluster)
    problems += _pool_membership_problems(cluster, hosts)

    # The defaults of the kubelet and kube-proxy follow from the version and the subnets.
    if not _has_error_in(problems, "kubernetesVersion", *_SUBNET_SETTINGS):
        problems += node_settings.problems(cluster, hosts)
    if not has_errors(problems):
        problems += cis.problems(cluster, hosts)
    return problems


def _has_error_in(problems: Iterable[ConfigProblem], *path_prefixes: str) -> bool:
    return has_errors(problem for problem in problems if problem.path.startswith(path_prefixes))


def _basic_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    yield from _version_problems(cluster.kubernetes_version)
    if not (0 < len(cluster.name) <= 253 and cluster.name.isprintable()):
        yield ConfigProblem("name", f"{cluster.name!r} must be 1 to 253 printable characters")
    if not is_name(cluster.domain):
        yield ConfigProblem("domain", f'"{cluster.domain}" is not a DNS domain')
    yield from _endpoint_problems(cluster.endpoint)
    if cluster.dead_host_seconds and not 3 <= cluster.dead_host_seconds <= 60:
        yield ConfigProblem("deadHostSeconds", f"is {cluster.dead_host_seconds}, expected 3 to 60, or 0 for off")


def _etcd_prefix_problems(cluster: Cluster, *, new: bool) -> Iterator[ConfigProblem]:
    """Reject another etcd-prefix in a new cluster. A running cluster cannot change it, and gets a warning."""
    prefix = cluster.component("kube-apiserver").flag("etcd-prefix", default="/registry")
    if prefix.strip("/") != "registry":
        reason = "Kubefort checks the keys and the version of a snapshot, and clears its leases, only below /registry"
        yield ConfigProblem("components.kube-apiserver.extraArgs.etcd-prefix", reason, "error" if new else "warning")


def _external_ca_and_etcd_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    for name, ca in cluster.certificate_authorities.items():
        has_relative_key = ca.key_file and not ca.key_file.startswith("/")
        if not ca.cert_file.startswith("/") or has_relative_key:
            yield ConfigProblem(
                f"certificateAuthorities.{name}", "file paths must be absolute paths on the coordinator host"
            )
    for number, url in enumerate(cluster.external_etcd):
        if not re.fullmatch(r"https://[-\w.:\[\]]+:\d+", url):
            yield ConfigProblem(f"externalEtcd[{number}]", f'"{url}" must be a URL such as https://10.0.0.21:2379')
    if cluster.external_etcd and "etcd" not in cluster.certificate_authorities:
        yield ConfigProblem(
            "externalEtcd", "requires the etcd CA certificate; set certificateAuthorities.etcd.certFile"
        )
    if cluster.external_etcd and "etcd" in cluster.components:
        yield ConfigProblem("components.etcd", "has no effect with externalEtcd; remove it", at_key=True)


def _version_problems(text: str) -> Iterator[ConfigProblem]:
    try:
        # This raises for an unsupported minor version, so that v1.28 is reported as too old, and not as malformed.
        minor_only(text)
        version = parse(text)
    except InvalidInput as error:
        yield ConfigProblem("kubernetesVersion", f"{error.message}; {error.hint}")
        return
    if not text.startswith("v"):
        yield ConfigProblem("kubernetesVersion", f'"{text}" must start with "v": v{text}')
    elif untested := untested_version_warning(version):
        yield ConfigProblem("kubernetesVersion", untested, "warning")


def _endpoint_problems(endpoint: str) -> Iterator[ConfigProblem]:
    if not endpoint:
        return
    host, colon, port = endpoint.rpartition(":")
    if not colon or not is_number(port) or not 1 <= int(port) <= MAX_PORT:
        example_host = endpoint.strip(":") or "api.example"
        yield ConfigProblem("endpoint", f'"{endpoint}" must be host:port, for example {example_host}:6443')
        return

    has_brackets = host.startswith("[") and host.endswith("]")
    bare_host = host[1:-1] if has_brackets else host
    address = parse_address(bare_host)
    is_ipv6 = address is not None and address.version == 6
    if is_ipv6 != has_brackets:
        yield ConfigProblem(
            "endpoint", f'"{endpoint}" must use brackets if and only if it is IPv6, as in [fd00::1]:6443'
        )
    elif address is None and not is_name(bare_host):
        yield ConfigProblem("endpoint", f'"{host}" is neither an IP address nor a DNS name')


def _snapshot_problems(settings: EtcdSnapshots) -> Iterator[ConfigProblem]:
    if not 0 <= settings.interval_hours <= 720:
        yield ConfigProblem(
            "etcdSnapshots.intervalHours", f"{settings.interval_hours} must be between 0 (disabled) and 720"
        )
    if not 1 <= settings.retention <= 100:
        yield ConfigProblem("etcdSnapshots.retention", f"{settings.retention} must be between 1 and 100")
    for index, key in enumerate(settings.recipients):
        if not _is_age_recipient(key):
            # The value is not shown, because it may be the private key.
            yield ConfigProblem(
                f"etcdSnapshots.recipients[{index}]", "must be a public key from `age-keygen` (age1...)"
            )
    s3 = settings.s3
    if s3 is None:
        return
    if not (is_name(s3.bucket) and 3 <= len(s3.bucket) <= 63):
        yield ConfigProblem(
            "etcdSnapshots.s3.bucket", f'"{s3.bucket}" must be 3 to 63 lower-case letters, digits, "-", dots'
        )
    if not re.fullmatch(r"https?://[^/@?#\s]+/?", s3.endpoint):
        yield ConfigProblem(
            "etcdSnapshots.s3.endpoint", "must be a URL such as https://s3.example:9000, without a path or password"
        )
    if not re.fullmatch(r"[\w.-]*", s3.region, re.ASCII):  # it becomes part of a header
        yield ConfigProblem("etcdSnapshots.s3.region", "must be the name of a region, such as eu-central-1")


def _is_age_recipient(key: str) -> bool:
    """Check the form and the Bech32 checksum of an age public key. A key with a typo would make every snapshot fail."""
    if not re.fullmatch(f"age1[{_BECH32_ALPHABET}]{{58}}", key):
        return False
    data = [_BECH32_ALPHABET.index(character) for character in key.removeprefix("age1")]
    return _bech32_polymod([*_BECH32_AGE_PREFIX, *data]) == 1


def _bech32_polymod(values: Iterable[int]) -> int:
    """Compute `bech32_polymod` of BIP 173 over 5-bit values. The result is 1 if they end with a valid checksum."""
    checksum = 1
    for value in values:
        top_bits = checksum >> 25
        checksum = ((checksum & 0x1FFFFFF) << 5) ^ value
        for bit, generator in enumerate(_BECH32_GENERATOR):
            if top_bits & (1 << bit):
                checksum ^= generator
    return checksum


def _reboot_schedule_problems(schedule: RebootSchedule) -> Iterator[ConfigProblem]:
    yield from unattended.window_errors("rebootSchedule.windows", schedule.windows)
    if not _is_host_count(str(schedule.max_unavailable)):
        yield ConfigProblem(
            "rebootSchedule.maxUnavailable", "must be a positive number or a percentage, such as 2 or 25%"
        )
    for name, value, lowest, highest in (
        ("rebootTimeoutMinutes", schedule.reboot_timeout_minutes, 1, 720),
        ("gateTimeoutMinutes", schedule.gate_timeout_minutes, 1, 1440),
        ("minHealthySeconds", schedule.min_healthy_seconds, 0, 86400),
        ("minPodUptimeSeconds", schedule.min_pod_uptime_seconds, 0, 86400),
    ):
        if not lowest <= value <= highest:
            yield ConfigProblem(f"rebootSchedule.{name}", f"must be between {lowest} and {highest}")
    if schedule.gate_command and not schedule.gate_command[0].startswith("/"):
        yield ConfigProblem("rebootSchedule.gateCommand[0]", "must be the absolute path of an executable")
    try:
        require_workload_patterns(schedule.ignore_workloads)
    except InvalidInput as error:
        yield ConfigProblem("rebootSchedule.ignoreWorkloads", f"{error.message}; {error.hint}")


def _is_host_count(text: str) -> bool:
    """Return whether `text` is a positive number or a percentage."""
    if not text:
        return False
    try:
        max_unavailable_count(text, hosts=1)
    except InvalidInput:
        return False
    return True


def _trusted_key_problems(keys: Sequence[str]) -> Iterator[ConfigProblem]:
    if len(keys) > MAX_TRUSTED_KEYS:
        yield ConfigProblem("trustedKeys", f"has {len(keys)} keys (expected at most {MAX_TRUSTED_KEYS})")
    for index, key in enumerate(keys[:MAX_TRUSTED_KEYS]):
        try:
            signatures.public_key(key)
        except InvalidInput as error:
            yield ConfigProblem(f"trustedKeys[{index}]", error.message)


def _load_balancer_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    if cluster.load_balancer == "external" and not cluster.endpoint:
        yield ConfigProblem("loadBalancer", "external requires endpoint; set it to the host:port of your load balancer")
    port = cluster.load_balancer_port
    if not 1024 <= port <= 65535 or port in RESERVED_PORTS:
        yield ConfigProblem(
            "loadBalancerPort", f"{port} must be between 1024 and 65535 and not used by another component"
        )
    for name in BALANCERS:
        if cluster.component(name).extra_args:
            yield ConfigProblem(f"components.{name}.extraArgs", f"{name} does not support extra flags")


def _vip_problems(vip: VirtualIP, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    address = parse_address(vip.address)
    if address is None:
        yield ConfigProblem("vip.address", f'"{vip.address}" is not an IP address')
    elif not _is_usable_unicast(address):
        yield ConfigProblem("vip.address", f"{vip.address} is not a usable unicast address")
    for host in hosts:
        if address is not None and parse_address(host.address) == address:
            yield ConfigProblem(
                "vip.address", f"{vip.address} is the address of host {host.name}; choose an unused address"
            )
    if not 1 <= vip.vrid <= 255:
        yield ConfigProblem("vip.vrid", f"{vip.vrid} must be between 1 and 255")
    # VRRP sends the interval in hundredths of a second, in 12 bits.
    if not 10 <= vip.interval_ms <= 40950 or vip.interval_ms % 10:
        yield ConfigProblem("vip.intervalMs", f"{vip.interval_ms} must be a multiple of 10 between 10 and 40950")
    if vip.interface and not _INTERFACE_NAME.fullmatch(vip.interface):
        yield ConfigProblem("vip.interface", f'"{vip.interface}" is not a valid interface name')


def _service_pool_problems(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield the problems of `serviceLoadBalancer`, including overlaps with the addresses of the cluster and `hosts`."""
    settings = cluster.service_load_balancer
    if settings is None:
        return
    yield from _common_pool_problems(cluster, settings)
    if not 1 <= len(settings.ranges()) <= 256 or len(settings.pools) > MAX_POOLS:
        key = "pools" if settings.pools else "addresses"
        expected = f"needs 1 to 256 entries such as {_RANGE_EXAMPLES}, in at most {MAX_POOLS} pools"
        yield ConfigProblem(f"{_POOL}.{key}", f"{expected}; to turn it off, set {_POOL}: null")
        return
    yield from _named_pool_problems(cluster, settings)
    yield from _pool_address_problems(cluster, settings, hosts)


def _common_pool_problems(cluster: Cluster, settings: ServiceLoadBalancer) -> Iterator[ConfigProblem]:
    """Check the settings of `serviceLoadBalancer` other than its pools and addresses."""
    if not 1 <= settings.vrid <= 255:
        yield ConfigProblem(f"{_POOL}.vrid", f"{settings.vrid} must be between 1 and 255")
    elif cluster.vip is not None and settings.vrid == cluster.vip.vrid:
        yield ConfigProblem(f"{_POOL}.vrid", f"{settings.vrid} is also vip.vrid; choose a different number")
    if not 0 <= settings.node_grace_seconds <= 3600:
        yield ConfigProblem(f"{_POOL}.nodeGraceSeconds", f"{settings.node_grace_seconds} must be between 0 and 3600")
    if settings.interface and not _INTERFACE_NAME.fullmatch(settings.interface):
        yield ConfigProblem(f"{_POOL}.interface", f'"{settings.interface}" is not a valid interface name')
    if not _is_label_key(settings.load_balancer_class):
        message = f'"{settings.load_balancer_class}" must look like example.org/name'
        yield ConfigProblem(f"{_POOL}.loadBalancerClass", message)
    ipvs = cluster.kube_proxy.get("ipvs")
    disables_strict_arp = isinstance(ipvs, dict) and ipvs.get("strictARP") is False
    if needs_strict_arp(cluster) and disables_strict_arp:
        message = "must be true, or every node answers for every address of the pool"
        yield ConfigProblem("kubeProxy.ipvs.strictARP", message)


def _pool_address_problems(
    cluster: Cluster, settings: ServiceLoadBalancer, hosts: Sequence[HostEntry]
) -> Iterator[ConfigProblem]:
    """Check each range of the pools, their total size, and that none overlaps an earlier one or an address in use."""
    taken = _addresses_in_use(cluster, hosts)
    total_size = 0
    for entry, text in _pool_entries(settings).items():
        path = f"{_POOL}.{entry}"
        try:
            address_range = parse_range(text)
        except ValueError as error:
            yield ConfigProblem(path, f"{error}; expected a form such as {_RANGE_EXAMPLES}")
            continue
        total_size += address_range.size
        if total_size > MAX_POOL:
            yield ConfigProblem(path, f"{text} makes the pools larger than {MAX_POOL} addresses; for IPv6, use a /120")
            return
        yield from _range_problems(cluster, path, text, address_range)
        for description, taken_range in taken.items():
            if address_range.overlaps(taken_range):
                yield ConfigProblem(path, f"{text} overlaps {description}")
        taken[f"{entry} ({text})"] = address_range


def _pool_entries(settings: ServiceLoadBalancer) -> dict[str, str]:
    """Return every range of the pools as it was written, by its path below `serviceLoadBalancer`."""
    entries = {f"addresses[{index}]": text for index, text in enumerate(settings.addresses)}
    for pool_index, pool in enumerate(settings.pools):
        for index, text in enumerate(pool.addresses):
            entries[f"pools[{pool_index}].addresses[{index}]"] = text
    return entries


def _named_pool_problems(cluster: Cluster, settings: ServiceLoadBalancer) -> Iterator[ConfigProblem]:
    if settings.interface and not settings.addresses:
        yield ConfigProblem(
            f"{_POOL}.interface", f"applies only to {_POOL}.addresses; set it in the pool that needs it"
        )
    # The top-level `addresses` form a pool too, whose name is then taken.
    path_by_name = {DEFAULT_POOL: f"{_POOL}.addresses"} if settings.addresses else {}
    for index, pool in enumerate(settings.pools):
        path = f"{_POOL}.pools[{index}]"
        if not _LABEL.fullmatch(pool.name):
            yield ConfigProblem(f"{path}.name", f'"{pool.name}" must be 1 to 63 lowercase letters, digits or hyphens')
        elif pool.name in path_by_name:
            yield ConfigProblem(f"{path}.name", f'"{pool.name}" is also the name of {path_by_name[pool.name]}')
        else:
            path_by_name[pool.name] = path
        if not pool.addresses:
            yield ConfigProblem(f"{path}.addresses", f"needs an entry such as {_RANGE_EXAMPLES}")
        if pool.interface and pool.mode == "bgp":
            yield ConfigProblem(f"{path}.interface", "applies only to a pool with mode: layer2")
        elif pool.interface and not _INTERFACE_NAME.fullmatch(pool.interface):
            yield ConfigProblem(f"{path}.interface", f'"{pool.interface}" is not a valid interface name')
        if pool.mode == "bgp":
            yield from _missing_peer_warnings(cluster, f"{path}.mode", pool.addresses)


def _missing_peer_warnings(cluster: Cluster, path: str, addresses: Sequence[str]) -> Iterator[ConfigProblem]:
    """Warn about each IP family in a BGP pool that has no peer.

    This is not an error, because `kfctl apply` changes the pools and `bgp` in separate steps.
    """
    peers = cluster.bgp.peers if cluster.bgp else ()
    peer_families = {ip_version(peer.address) for peer in peers}
    pool_families = {ip_version(address) for address in addresses}
    for family in sorted(pool_families - peer_families):
        yield ConfigProblem(path, f"no node announces the pool until bgp.peers has an IPv{family} peer", "warning")


def _range_problems(cluster: Cluster, path: str, text: str, address_range: AddressRange) -> Iterator[ConfigProblem]:
    """Check that Services can use the addresses of one range of a pool, which was written as `text`."""
    unusable_count = address_range.size - len(usable_addresses((text,)))
    if any(address_range.overlaps(parse_range(special)) for special in _SPECIAL_RANGES):
        yield ConfigProblem(path, f"{text} is not a range of usable unicast addresses")
    elif unusable_count == address_range.size:
        yield ConfigProblem(path, f"{text} has only network or broadcast addresses")
    elif unusable_count:
        message = f"{unusable_count} of {text} may be network or broadcast addresses and are not used"
        yield ConfigProblem(path, message, "warning")
    family = address_range.first.version
    if not any(ip_version(subnet) == family for subnet in cluster.service_subnets):
        yield ConfigProblem(path, f"not used, because serviceSubnets has no IPv{family} subnet", "warning")


def _addresses_in_use(cluster: Cluster, hosts: Sequence[HostEntry]) -> dict[str, AddressRange]:
    """Return the addresses and subnets that no pool may overlap, by their descriptions."""
    uses: list[tuple[str, str]] = []
    if cluster.vip:
        uses.append(("the virtual IP", cluster.vip.address))
    uses.append(("the endpoint", _endpoint_host(cluster)))
    uses += [(f"the address of host {host.name}", host.address) for host in hosts]
    if cluster.bgp:
        uses += [(f"the BGP peer {peer.address}", peer.address) for peer in cluster.bgp.peers]
    uses += [("the pod subnet", subnet) for subnet in cluster.pod_subnets]
    uses += [("the Service subnet", subnet) for subnet in cluster.service_subnets]

    ranges = {}
    for description, text in uses:
        # Skip a DNS name, and an invalid value, which is reported for its own setting.
        with contextlib.suppress(ValueError):
            ranges[f"{description} ({text})"] = parse_range(text)
    return ranges


def _endpoint_host(cluster: Cluster) -> str:
    """Return the endpoint without its port and brackets. Unlike `split_endpoint`, this accepts an invalid one."""
    return cluster.endpoint.rpartition(":")[0].strip("[]")


def _failover_problems(failover: Failover) -> Iterator[ConfigProblem]:
    move = failover.move_after_seconds
    reset = failover.reset_after_seconds
    if not 2 <= move <= 60:
        yield ConfigProblem("failover.moveAfterSeconds", f"{move} must be between 2 and 60")
    elif not move < reset <= 300:
        yield ConfigProblem(
            "failover.resetAfterSeconds", f"{reset} must be above moveAfterSeconds ({move}) and at most 300"
        )


def _is_usable_unicast(address: Address) -> bool:
    return not (address.is_loopback or address.is_unspecified or address.is_multicast or address.is_link_local)


def _subnet_problems(cluster: Cluster, hosts: Sequence[HostEntry], *, new: bool) -> Iterator[ConfigProblem]:
    """Check the pod and Service subnets. See `validate` for when their sizes and overlaps are only warnings."""
    may_be_adopted = cluster.pod_network == "external" and not new
    severity: Severity = "warning" if may_be_adopted else "error"
    pods, pod_problems = _parse_subnets("podSubnets", cluster.pod_subnets)
    services, service_problems = _parse_subnets("serviceSubnets", cluster.service_subnets)
    yield from pod_problems
    yield from service_problems

    mask_problems = list(_mask_size_problems(cluster))
    yield from mask_problems
    if not mask_problems:
        yield from _pod_subnet_size_problems(cluster, pods, len(hosts), severity)
    yield from _service_subnet_problems(pods, services, severity)
    yield from _overlap_problems(pods, services, severity)
    yield from _address_in_subnet_problems(cluster, hosts, pods | services, severity)


def _parse_subnets(path: str, texts: Sequence[str]) -> tuple[Subnets, list[ConfigProblem]]:
    """Return the valid subnets of the list at `path`, and the problems of that list."""
    problems: list[ConfigProblem] = []
    subnets: Subnets = {}
    for index, text in enumerate(texts):
        item_path = f"{path}[{index}]"
        try:
            subnet = ipaddress.ip_network(text, strict=False)
        except ValueError:
            problems.append(
                ConfigProblem(item_path, f'"{text}" is not a subnet in CIDR notation, such as 10.244.0.0/16')
            )
            continue
        address, slash, _ = text.partition("/")
        if not slash:
            problems.append(ConfigProblem(item_path, f'"{text}" has no prefix length, such as /16'))
        elif ipaddress.ip_address(address) != subnet.network_address:
            problems.append(ConfigProblem(item_path, f'"{text}" has host bits set; did you mean {subnet}?'))
        else:
            subnets[item_path] = subnet

    repeats_family = len(_families(subnets)) < len(subnets)
    if not texts:
        problems.append(ConfigProblem(path, "at least one subnet is required"))
    elif len(texts) > 2 or repeats_family:
        problems.append(ConfigProblem(path, "at most one IPv4 and one IPv6 subnet are allowed"))
    return subnets, problems


def _families(subnets: Subnets) -> set[int]:
    return {subnet.version for subnet in subnets.values()}


def node_prefixes(cluster: Cluster) -> dict[int, int]:
    """Return IP version → the prefix length of a node's pod subnet, from the settings or the controller manager."""
    settings = cluster.component("kube-controller-manager")
    common_flag = settings.flag("node-cidr-mask-size")
    prefixes = {}
    for version, default in NODE_PREFIX.items():
        flag = settings.flag(f"node-cidr-mask-size-ipv{version}", default=common_flag)
        if re.fullmatch(r"[0-9]{1,3}", flag):
            prefixes[version] = int(flag)
        else:
            prefixes[version] = cluster.node_cidr_mask_size.of(version) or default
    return prefixes


def _mask_size_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    allocates = cluster.pod_network == "routed" or allocates_pod_cidrs(cluster.component("kube-controller-manager"))
    for version, (low, high) in NODE_PREFIX_LIMITS.items():
        path = f"nodeCidrMaskSize.ipv{version}"
        size = cluster.node_cidr_mask_size.of(version)
        if size and not low <= size <= high:
            yield ConfigProblem(path, f"expected a prefix length from {low} to {high}, found {size}")
        elif size and not allocates:
            yield ConfigProblem(
                path, "has no effect if the controller manager's allocate-node-cidrs is false", "warning"
            )


def _pod_subnet_size_problems(
    cluster: Cluster, pods: Subnets, host_count: int, severity: Severity
) -> Iterator[ConfigProblem]:
    """Check that each pod subnet has a range for every host, and no more ranges than can be allocated.

    For example, a /16 has 256 ranges of size /24. `severity` applies to a subnet with too few ranges; one that is
    smaller than a single range is always an error.
    """
    is_routed = cluster.pod_network == "routed"
    if not is_routed and not allocates_pod_cidrs(cluster.component("kube-controller-manager")):
        # The network plugin divides the subnet in its own way.
        return
    needed_ranges = max(host_count, 1)
    for path, subnet in pods.items():
        node_prefix = node_prefixes(cluster)[subnet.version]
        range_bits = node_prefix - subnet.prefixlen
        range_count = 2**range_bits if range_bits >= 0 else 0
        has_mask_size = bool(cluster.node_cidr_mask_size.of(subnet.version))
        # With routed pods, Kubefort allocates the ranges, so the controller manager's limit need not apply.
        may_be_large = is_routed and has_mask_size

        if node_prefix > subnet.max_prefixlen:
            yield ConfigProblem(path, f"{subnet} cannot be divided into subnets of size /{node_prefix}")
        elif range_count < needed_ranges:
            capacity = f"it has a /{node_prefix} for {range_count} of {needed_ranges} hosts"
            advice = _larger_subnet_advice(node_prefix, needed_ranges, has_mask_size=has_mask_size)
            message = f"{subnet} is too small: {capacity}; {advice}"
            yield ConfigProblem(path, message, "error" if range_count == 0 else severity)
        elif range_bits > _MAX_NODE_RANGE_BITS and not may_be_large:
            widest = node_prefix - _MAX_NODE_RANGE_BITS
            yield ConfigProblem(path, f"{subnet} is too large: kube-controller-manager accepts at most a /{widest}")


def allocates_pod_cidrs(manager: ComponentSettings) -> bool:
    """Return whether the controller manager gives each node a part of the pod subnets, unless those are routed."""
    flag = "allocate-node-cidrs"
    return flag not in manager.extra_args or manager.flag(flag, "false") not in FALSE


def _larger_subnet_advice(node_prefix: int, needed_ranges: int, *, has_mask_size: bool) -> str:
    """Say how to get `needed_ranges` ranges with the prefix length `node_prefix` out of a pod subnet."""
    # This is log2, rounded up: five hosts need three bits.
    needed_bits = (needed_ranges - 1).bit_length()
    advice = f"use a /{node_prefix - needed_bits}, or a larger subnet if more hosts will join"
    if has_mask_size:
        advice += ", or raise nodeCidrMaskSize"
    return advice


def _service_subnet_problems(pods: Subnets, services: Subnets, severity: Severity) -> Iterator[ConfigProblem]:
    """Check the size of each Service subnet, and that Services and pods have the same IP families."""
    for path, subnet in services.items():
        address_bits = subnet.max_prefixlen - subnet.prefixlen
        if address_bits < _MIN_SERVICE_BITS:
            yield ConfigProblem(path, f"{subnet} is too small: it must hold at least 16 addresses (DNS uses the tenth)")
        elif address_bits > _MAX_SERVICE_BITS:
            widest = subnet.max_prefixlen - _MAX_SERVICE_BITS
            yield ConfigProblem(path, f"{subnet} is too large: kube-apiserver accepts at most a /{widest}", severity)
    if pods and services and _families(pods) != _families(services):
        message = "must have the same IP families as podSubnets (IPv4, IPv6 or both)"
        yield ConfigProblem("serviceSubnets", message, severity)


def _overlap_problems(pods: Subnets, services: Subnets, severity: Severity) -> Iterator[ConfigProblem]:
    for path, service_subnet in services.items():
        for pod_path, pod_subnet in pods.items():
            if service_subnet.version == pod_subnet.version and service_subnet.overlaps(pod_subnet):
                yield ConfigProblem(path, f"{service_subnet} overlaps {pod_path} ({pod_subnet})", severity)


def _address_in_subnet_problems(
    cluster: Cluster, hosts: Sequence[HostEntry], subnets: Subnets, severity: Severity
) -> Iterator[ConfigProblem]:
    """Yield a problem if the virtual IP, the endpoint or a host's address is inside a pod or Service subnet."""
    text_by_path = {}
    if cluster.vip:
        text_by_path["vip.address"] = cluster.vip.address
    text_by_path["endpoint"] = _endpoint_host(cluster)
    for index, host in enumerate(hosts):
        text_by_path[f"hosts[{index}].address"] = host.address

    advice = "choose a different subnet" if severity == "error" else "make sure that no pod or Service gets it"
    for path, text in text_by_path.items():
        address = parse_address(text)
        for subnet_path, subnet in subnets.items():
            if address is not None and address in subnet:
                yield ConfigProblem(path, f"{text} is inside {subnet_path} ({subnet}); {advice}", severity)


def _pod_network_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    if cluster.pod_tunnel == "always" and (cluster.pod_network != "routed" or cluster.announces_pods):
        yield ConfigProblem("podTunnel", "always requires podNetwork: routed, without bgp.announcePodRanges")
    if cluster.pod_mtu and not 1280 <= cluster.pod_mtu <= 65535:
        yield ConfigProblem("podMtu", f"is {cluster.pod_mtu}, expected 1280 to 65535, or 0 to derive it from each host")
    if cluster.pod_mtu and cluster.pod_network != "routed":
        yield ConfigProblem("podMtu", "requires podNetwork: routed; set the MTU in your network plugin instead")
    if cluster.network_policies == "enforced" and cluster.pod_network != "routed":
        yield ConfigProblem("networkPolicies", "enforced requires podNetwork: routed; write unmanaged instead")
    # None of the add-ons that have only a name is a network plugin.
    if cluster.pod_network == "manifest" and all(isinstance(addon, NamedAddon) for addon in cluster.all_addons):
        yield ConfigProblem("podNetwork", "manifest requires addons; list the network plugin")


def _san_problems(path: str, sans: Sequence[str]) -> Iterator[ConfigProblem]:
    for number, san in enumerate(sans):
        if parse_address(san) is None and not is_name(san.removeprefix("*.")):
            yield ConfigProblem(f"{path}[{number}]", f'"{san}" is neither an IP address nor a DNS name')


def _name_and_run_mode_problems(name: str, settings: ComponentSettings) -> Iterator[ConfigProblem]:
    path = f"components.{name}"
    if name not in COMPONENTS:
        yield ConfigProblem(path, f"unknown component (expected one of {', '.join(COMPONENTS)})", at_key=True)
    if settings.run_mode != "static-pod":
        if name in _NO_RUN_MODE:
            yield ConfigProblem(f"{path}.runMode", f"cannot be changed: {name} {_NO_RUN_MODE[name]}")
        # kubefort.config.node_settings rejects a patch of these two in any run mode.
        if settings.patch and name not in (PROXY, "kubelet"):
            message = f"ignored because patches apply only to static pods, and runMode is {settings.run_mode}"
            yield ConfigProblem(f"{path}.patch", message, "warning")


def _is_label_key(key: str) -> bool:
    """Return whether `key` is a Kubernetes qualified name: NAME, or DOMAIN/NAME."""
    prefix, slash, name = key.rpartition("/")
    return bool(_LABEL_NAME.fullmatch(name)) and (not slash or is_name(prefix))


def _is_label(key: str, value: str) -> bool:
    return _is_label_key(key) and (not value or bool(_LABEL_NAME.fullmatch(value)))


def _host_problems(hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    for index, host in enumerate(hosts):
        path = f"hosts[{index}]"
        if not is_host_name(host.name):
            expected = f"expected {HOST_NAME}, for example {suggest_host_name(host.name)}"
            yield ConfigProblem(f"{path}.name", f'"{host.name}" is not a valid node name ({expected})')
        address = parse_address(host.address)
        if host.address and (address is None or not _is_usable_unicast(address)):
            yield ConfigProblem(f"{path}.address", f'"{host.address}" is not an address that other hosts can reach')
        yield from check_labels_and_taints(path, host.labels, host.taints)
        yield from _kubelet_flag_name_problems(path, host.kubelet_extra_args)
        for component in host.run_modes:
            if component not in components_of(host.role):
                message = f"not configurable on a {host.role} host (expected {', '.join(components_of(host.role))})"
                yield ConfigProblem(f"{path}.runModes.{component}", message, at_key=True)
    bmcs = {f"hosts[{index}]": host.bmc for index, host in enumerate(hosts)}
    yield from power.bmc_errors(bmcs)
    yield from _duplicate_host_problems(hosts)
    yield from _control_plane_count_problems(hosts)


def _kubelet_flag_name_problems(path: str, flags: Iterable[str]) -> Iterator[ConfigProblem]:
    for flag in flags:
        if not re.fullmatch(r"[a-z0-9][A-Za-z0-9-]*", flag):
            yield ConfigProblem(f"{path}.kubeletExtraArgs", f'"{flag}" must be a flag without leading dashes')


def _node_pool_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Check the names, labels and taints of the pools. Other modules check their kubelet settings and files."""
    if len(cluster.node_pools) > MAX_NODE_POOLS:
        yield ConfigProblem("nodePools", f"found {len(cluster.node_pools)} pools, expected at most {MAX_NODE_POOLS}")
    peers = cluster.bgp.peers if cluster.bgp else ()
    selected_keys = {key for peer in peers for key in peer.host_selector}
    # A BGP peer can have a password, and a pool's labels confer no trust.
    only_own_labels = "a BGP peer's hostSelector matches only a host's own labels"
    if POOL_LABEL in selected_keys:
        yield ConfigProblem("bgp.peers", f"cannot select {POOL_LABEL}: {only_own_labels}")

    names: set[str] = set()
    for index, pool in enumerate(cluster.node_pools):
        path = f"nodePools[{index}]"
        if not _LABEL.fullmatch(pool.name):
            expected = 'at most 63 lower-case letters, digits and "-"'
            yield ConfigProblem(f"{path}.name", f'"{pool.name}" is not a valid pool name (expected {expected})')
        elif pool.name in names:
            yield ConfigProblem(f"{path}.name", f"duplicate name {pool.name}")
        names.add(pool.name)
        yield from check_labels_and_taints(path, pool.labels, pool.taints)
        yield from _kubelet_flag_name_problems(path, pool.kubelet_extra_args)
        for key in sorted(selected_keys.intersection(pool.labels)):
            yield ConfigProblem(f"{path}.labels", f"set {key} on the hosts or their token instead: {only_own_labels}")


def _pool_membership_problems(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    for index, host in enumerate(hosts):
        if not host.pool:
            continue
        path = f"hosts[{index}].pool"
        if host.role == CONTROL_PLANE:
            yield ConfigProblem(path, "only workers can be in a pool")
        elif cluster.node_pool(host.pool) is None:
            names = ", ".join(pool.name for pool in cluster.node_pools) or "none"
            yield ConfigProblem(path, f'unknown pool "{host.pool}" (nodePools has {names})')


def check_labels_and_taints(path: str, labels: Mapping[str, str], taints: Sequence[Taint]) -> Iterator[ConfigProblem]:
    """Yield a problem for each invalid label or taint."""
    for key, value in labels.items():
        if not _is_label(key, value):
            yield ConfigProblem(f"{path}.labels", f'"{key}={value}" is not a valid label')
        elif key == POOL_LABEL:
            yield ConfigProblem(f"{path}.labels", f"the label {POOL_LABEL} is derived from the host's pool")
    for index, taint in enumerate(taints):
        if not _is_label(taint.key, taint.value):
            yield ConfigProblem(f"{path}.taints[{index}]", f'"{taint.key}={taint.value}" is not a valid taint')


def _duplicate_host_problems(hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield each name or address that an earlier host already has."""
    first_user: dict[tuple[str, str], int] = {}
    for index, host in enumerate(hosts):
        unique_fields = {}
        if host.name:
            unique_fields["name"] = host.name.lower()
        if address := parse_address(host.address):
            unique_fields["address"] = str(address)
        for field, value in unique_fields.items():
            first_index = first_user.setdefault((field, value), index)
            if first_index != index:
                message = f"duplicate {field} {value} (also used by hosts[{first_index}])"
                yield ConfigProblem(f"hosts[{index}].{field}", message)


def _control_plane_count_problems(hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    if not hosts:
        return
    count = sum(host.role == CONTROL_PLANE for host in hosts)
    if count == 0:
        yield ConfigProblem("hosts", "no host has the role control-plane")
    elif count % 2 == 0:
        yield ConfigProblem(
            "hosts", f"{count} control-plane hosts tolerate no more failures than {count - 1}", "warning"
        )
