"""Semantic validation of cluster settings. kfctl runs it before sending a request, the coordinator before acting.

Limits are those of kube-apiserver 1.36 (`--service-cluster-ip-range`: at most 20 bits of addresses), of kubeadm (at
least 10 Service addresses; a node's pod subnet is a /24 or /64), of RFC 1123 names, and of RFC 9568 (VRRP).
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from kubefort.config import addons, bgp, cis, host_files, node_settings, power
from kubefort.config.components import FALSE, component_problems
from kubefort.config.flag_check import value_problems
from kubefort.config.problem import ConfigProblem, Severity
from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import parse_address
from kubefort.kubeadm.names import BALANCERS, PORTS, PROXY, components_of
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
from kubefort.model.settings import windows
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
from kubefort.model.settings.named_addons import Named
from kubefort.model.text import is_number
from kubefort.model.versions import minor_only, parse
from kubefort.system import signatures

MAX_TRUSTED_KEYS = 16
NODE_PREFIX = {4: 24, 6: 64}
NODE_PREFIX_LIMITS = {4: (16, 28), 6: (48, 124)}
_NO_RUN_MODE = {
    "coredns": "runs as a Deployment",
    "kubelet": "always runs as a systemd service",
}

COMPONENTS = (*PORTS, PROXY, *_NO_RUN_MODE, *BALANCERS)
_BASICS = ("kubernetesVersion", "podSubnets", "serviceSubnets")
_POOL = "serviceLoadBalancer"
_SPECIAL_RANGES = ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8")
_RANGE_EXAMPLES = "10.0.0.200-10.0.0.220, 10.0.0.192/28 or 10.0.0.200"

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_LABEL = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL_NAME = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")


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
    layout: Severity = "warning" if cluster.pod_network == "external" and not new else "error"
    pods, pod_problems = _subnets("podSubnets", cluster.pod_subnets)
    services, service_problems = _subnets("serviceSubnets", cluster.service_subnets)
    found = list(_version(cluster.kubernetes_version))
    if not (0 < len(cluster.name) <= 253 and cluster.name.isprintable()):
        found.append(ConfigProblem("name", f"{cluster.name!r} must be 1 to 253 printable characters"))
    if not is_name(cluster.domain):
        found.append(ConfigProblem("domain", f'"{cluster.domain}" is not a DNS domain'))
    found += _endpoint(cluster.endpoint)
    if cluster.dead_host_seconds and not 3 <= cluster.dead_host_seconds <= 60:
        found.append(
            ConfigProblem("deadHostSeconds", f"is {cluster.dead_host_seconds}, expected 3 to 60, or 0 for off")
        )
    if cluster.vip is not None:
        found += _vip(cluster.vip, hosts)
    found += _load_balancer(cluster)
    found += bgp.problems(cluster, hosts if new else ())  # in a running cluster, only the coordinator knows all labels
    found += _failover(cluster.failover)
    found += _pool(cluster, hosts)
    found += _snapshots(cluster.etcd_snapshots)
    found += _reboot_schedule(cluster.reboot_schedule)
    found += (ConfigProblem(*error) for error in power.fencing_errors(cluster.fencing))
    found += _external(cluster)
    found += pod_problems + service_problems
    found += list(_mask_sizes(cluster)) or _pod_sizes(cluster, pods, len(hosts), layout)
    found += _service_sizes(pods, services, layout)
    found += _overlaps(pods, services, layout)
    found += _outside(cluster, hosts, {**pods, **services}, layout)
    found += _pod_network(cluster)
    found += addons.problems(cluster)
    found += _sans("certSans", cluster.cert_sans)
    found += _sans("etcdCertSans", cluster.etcd_cert_sans)
    found += _trusted_keys(cluster.trusted_keys)
    for name, settings in cluster.components.items():
        found += _component(name, settings)
    found += (ConfigProblem(path, message) for path, message in host_files.errors(cluster))
    if not any(each.path.startswith(("registries.", "files")) for each in found):
        found += (ConfigProblem(path, message, "warning") for path, message in host_files.warnings(cluster))
    found += value_problems(cluster)
    if cluster.component("kube-apiserver").flag("etcd-prefix", "/registry").strip("/") != "registry":
        reason = "Kubefort checks the keys and the version of a snapshot, and clears its leases, only below /registry"
        found.append(
            ConfigProblem("components.kube-apiserver.extraArgs.etcd-prefix", reason, "error" if new else "warning")
        )
    # The profile's flags depend on the version.
    versioned = not any(each.severity == "error" and each.path == "kubernetesVersion" for each in found)
    found += component_problems(cluster if versioned else replace(cluster, profile="none"), hosts, RESERVED_PORTS)
    found += _hosts(hosts)
    if not any(each.severity == "error" and each.path.startswith((*_BASICS, "nodeCidrMaskSize")) for each in found):
        found += (ConfigProblem(*finding) for finding in node_settings.findings(cluster, hosts))
    if not any(each.severity == "error" for each in found):
        found += cis.problems(cluster, hosts)
    return found


def _external(cluster: Cluster) -> Iterator[ConfigProblem]:
    for name, given in cluster.certificate_authorities.items():
        if not all(path.startswith("/") for path in (given.cert_file, given.key_file or "/")):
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


def _version(text: str) -> Iterator[ConfigProblem]:
    try:
        minor_only(text)  # so that v1.28 is reported as too old, and not as malformed
        version = parse(text)
    except InvalidInput as error:
        yield ConfigProblem("kubernetesVersion", f"{error.message}; {error.hint}")
        return
    if not text.startswith("v"):
        yield ConfigProblem("kubernetesVersion", f'"{text}" must start with "v": v{text}')
    elif untested := untested_version_warning(version):
        yield ConfigProblem("kubernetesVersion", untested, "warning")


def _endpoint(endpoint: str) -> Iterator[ConfigProblem]:
    if not endpoint:
        return
    host, colon, port = endpoint.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    literal = parse_address(bare)
    if not colon or not is_number(port) or not 0 < int(port) < 65536:
        yield ConfigProblem(
            "endpoint", f'"{endpoint}" must be host:port, for example {endpoint.strip(":") or "api.example"}:6443'
        )
    elif (literal is not None and literal.version == 6) != (bare != host):
        yield ConfigProblem(
            "endpoint", f'"{endpoint}" must use brackets if and only if it is IPv6, as in [fd00::1]:6443'
        )
    elif literal is None and not is_name(bare):
        yield ConfigProblem("endpoint", f'"{host}" is neither an IP address nor a DNS name')


def _snapshots(settings: EtcdSnapshots) -> Iterator[ConfigProblem]:
    if not 0 <= settings.interval_hours <= 720:
        yield ConfigProblem(
            "etcdSnapshots.intervalHours", f"{settings.interval_hours} must be between 0 (disabled) and 720"
        )
    if not 1 <= settings.retention <= 100:
        yield ConfigProblem("etcdSnapshots.retention", f"{settings.retention} must be between 1 and 100")
    for index, key in enumerate(settings.recipients):
        if not _is_age_recipient(key):  # the value is not shown, because it may be the private key
            yield ConfigProblem(
                f"etcdSnapshots.recipients[{index}]", "must be a public key from `age-keygen` (age1...)"
            )
    if (s3 := settings.s3) is None:
        return
    if not (is_name(s3.bucket) and 3 <= len(s3.bucket) <= 63):
        yield ConfigProblem(
            "etcdSnapshots.s3.bucket", f'"{s3.bucket}" must be 3 to 63 lower-case letters, digits, "-", dots'
        )
    if not re.fullmatch(r"https?://[^/@?#\s]+/?", s3.endpoint):
        yield ConfigProblem(
            "etcdSnapshots.s3.endpoint", "must be a URL such as https://s3.example:9000, without a path or password"
        )


def _is_age_recipient(key: str) -> bool:
    """Check the form and the Bech32 checksum (BIP 173). A key with a typo would make every snapshot fail."""
    alphabet = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"
    checksum = 1
    if not re.fullmatch(f"age1[{alphabet}]{{58}}", key):
        return False
    for value in (3, 3, 3, 0, 1, 7, 5, *map(alphabet.index, key[4:])):  # starts with "age", expanded
        top = checksum >> 25
        checksum = (checksum & 0x1FFFFFF) << 5 ^ value
        for bit, term in enumerate((0x3B6A57B2, 0x26508E6D, 0x1EA119FA, 0x3D4233DD, 0x2A1462B3)):
            checksum ^= term if top >> bit & 1 else 0
    return checksum == 1


def _reboot_schedule(schedule: RebootSchedule) -> Iterator[ConfigProblem]:
    for index, text in enumerate(schedule.windows):
        try:
            windows.parse(text)
        except InvalidInput as error:
            yield ConfigProblem(f"rebootSchedule.windows[{index}]", f"{error.message}; {error.hint}")
    try:
        max_unavailable_count(str(schedule.max_unavailable) or "0", 1)
    except InvalidInput:
        yield ConfigProblem(
            "rebootSchedule.maxUnavailable", "must be a positive number or a percentage, such as 2 or 25%"
        )
    for name, value, least, most in (
        ("rebootTimeoutMinutes", schedule.reboot_timeout_minutes, 1, 720),
        ("gateTimeoutMinutes", schedule.gate_timeout_minutes, 1, 1440),
        ("minHealthySeconds", schedule.min_healthy_seconds, 0, 86400),
        ("minPodUptimeSeconds", schedule.min_pod_uptime_seconds, 0, 86400),
    ):
        if not least <= value <= most:
            yield ConfigProblem(f"rebootSchedule.{name}", f"must be between {least} and {most}")
    if schedule.gate_command and not schedule.gate_command[0].startswith("/"):
        yield ConfigProblem("rebootSchedule.gateCommand[0]", "must be the absolute path of an executable")
    try:
        require_workload_patterns(schedule.ignore_workloads)
    except InvalidInput as error:
        yield ConfigProblem("rebootSchedule.ignoreWorkloads", f"{error.message}; {error.hint}")


def _trusted_keys(keys: Sequence[str]) -> Iterator[ConfigProblem]:
    if len(keys) > MAX_TRUSTED_KEYS:
        yield ConfigProblem("trustedKeys", f"has {len(keys)} keys (expected at most {MAX_TRUSTED_KEYS})")
    for index, key in enumerate(keys[:MAX_TRUSTED_KEYS]):
        try:
            signatures.public_key(key)
        except InvalidInput as error:
            yield ConfigProblem(f"trustedKeys[{index}]", error.message)


def _load_balancer(cluster: Cluster) -> Iterator[ConfigProblem]:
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


def _vip(vip: VirtualIP, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    parsed = parse_address(vip.address)
    if parsed is None:
        yield ConfigProblem("vip.address", f'"{vip.address}" is not an IP address')
    elif not _usable(parsed):
        yield ConfigProblem("vip.address", f"{vip.address} is not a usable unicast address")
    for host in hosts:
        if parsed is not None and parse_address(host.address) == parsed:
            yield ConfigProblem(
                "vip.address", f"{vip.address} is the address of host {host.name}; choose an unused address"
            )
    if not 1 <= vip.vrid <= 255:
        yield ConfigProblem("vip.vrid", f"{vip.vrid} must be between 1 and 255")
    if not 10 <= vip.interval_ms <= 40950 or vip.interval_ms % 10:
        yield ConfigProblem("vip.intervalMs", f"{vip.interval_ms} must be a multiple of 10 between 10 and 40950")
    if vip.interface and not re.fullmatch(r"[^\s/:]{1,15}", vip.interface):
        yield ConfigProblem("vip.interface", f'"{vip.interface}" is not a valid interface name')


def _pool(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield the problems of the pool, including its overlaps with the addresses of the cluster and of `hosts`."""
    pool = cluster.service_load_balancer
    if pool is None:
        return
    if not 1 <= pool.vrid <= 255:
        yield ConfigProblem(f"{_POOL}.vrid", f"{pool.vrid} must be between 1 and 255")
    elif cluster.vip is not None and pool.vrid == cluster.vip.vrid:
        yield ConfigProblem(f"{_POOL}.vrid", f"{pool.vrid} is also vip.vrid; choose a different number")
    if not 0 <= pool.node_grace_seconds <= 3600:
        yield ConfigProblem(f"{_POOL}.nodeGraceSeconds", f"{pool.node_grace_seconds} must be between 0 and 3600")
    if pool.interface and not re.fullmatch(r"[^\s/:]{1,15}", pool.interface):
        yield ConfigProblem(f"{_POOL}.interface", f'"{pool.interface}" is not a valid interface name')
    if not _key(pool.load_balancer_class):
        yield ConfigProblem(
            f"{_POOL}.loadBalancerClass", f'"{pool.load_balancer_class}" must look like example.org/name'
        )
    ipvs = cluster.kube_proxy.get("ipvs")
    if needs_strict_arp(cluster) and isinstance(ipvs, dict) and ipvs.get("strictARP") is False:
        yield ConfigProblem(
            "kubeProxy.ipvs.strictARP", "must be true, or every node answers for every address of the pool"
        )
    if not 1 <= len(pool.ranges()) <= 256 or len(pool.pools) > MAX_POOLS:
        expected = f"needs 1 to 256 entries such as {_RANGE_EXAMPLES}, in at most {MAX_POOLS} pools"
        yield ConfigProblem(
            f"{_POOL}.{'pools' if pool.pools else 'addresses'}", f"{expected}; to turn it off, set {_POOL}: null"
        )
        return
    yield from _named_pools(cluster, pool)
    lists = {
        "addresses": pool.addresses,
        **{f"pools[{n}].addresses": each.addresses for n, each in enumerate(pool.pools)},
    }
    taken = dict(_taken(cluster, hosts))
    size = 0
    for entry, text in ((f"{key}[{n}]", text) for key, texts in lists.items() for n, text in enumerate(texts)):
        path = f"{_POOL}.{entry}"
        try:
            found = parse_range(text)
        except ValueError as error:
            yield ConfigProblem(path, f"{error}; expected a form such as {_RANGE_EXAMPLES}")
            continue
        size += found.size
        if size > MAX_POOL:
            yield ConfigProblem(path, f"{text} makes the pools larger than {MAX_POOL} addresses; for IPv6, use a /120")
            return
        yield from _range_problems(cluster, path, text, found)
        yield from (
            ConfigProblem(path, f"{text} overlaps {what}") for what, other in taken.items() if found.overlaps(other)
        )
        taken[f"{entry} ({text})"] = found


def _named_pools(cluster: Cluster, settings: ServiceLoadBalancer) -> Iterator[ConfigProblem]:
    if settings.interface and not settings.addresses:
        yield ConfigProblem(
            f"{_POOL}.interface", f"applies only to {_POOL}.addresses; set it in the pool that needs it"
        )
    names = {DEFAULT_POOL: f"{_POOL}.addresses"} if settings.addresses else {}
    peers = {":" in peer.address for peer in cluster.bgp.peers} if cluster.bgp else set()
    for number, pool in enumerate(settings.pools):
        path = f"{_POOL}.pools[{number}]"
        if not re.fullmatch(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", pool.name):
            yield ConfigProblem(f"{path}.name", f'"{pool.name}" must be 1 to 63 lowercase letters, digits or hyphens')
        elif names.setdefault(pool.name, path) != path:
            yield ConfigProblem(f"{path}.name", f'"{pool.name}" is also the name of {names[pool.name]}')
        if not pool.addresses:
            yield ConfigProblem(f"{path}.addresses", f"needs an entry such as {_RANGE_EXAMPLES}")
        if pool.interface and pool.mode == "bgp":
            yield ConfigProblem(f"{path}.interface", "applies only to a pool with mode: layer2")
        elif pool.interface and not re.fullmatch(r"[^\s/:]{1,15}", pool.interface):
            yield ConfigProblem(f"{path}.interface", f'"{pool.interface}" is not a valid interface name')
        # Not an error, because `kfctl apply` changes the pools and `bgp` in separate steps.
        for ipv6 in sorted({":" in address for address in pool.addresses} - peers) if pool.mode == "bgp" else ():
            message = f"no node announces the pool until bgp.peers has an IPv{6 if ipv6 else 4} peer"
            yield ConfigProblem(f"{path}.mode", message, "warning")


def _range_problems(cluster: Cluster, path: str, text: str, found: AddressRange) -> Iterator[ConfigProblem]:
    skipped = found.size - len(usable_addresses((text,)))
    if any(found.overlaps(parse_range(each)) for each in _SPECIAL_RANGES):
        yield ConfigProblem(path, f"{text} is not a range of usable unicast addresses")
    elif skipped == found.size:
        yield ConfigProblem(path, f"{text} has only network or broadcast addresses")
    elif skipped:
        yield ConfigProblem(
            path, f"{skipped} of {text} may be network or broadcast addresses and are not used", "warning"
        )
    if all((":" in subnet) != (found.first.version == 6) for subnet in cluster.service_subnets):
        yield ConfigProblem(path, f"not used, because serviceSubnets has no IPv{found.first.version} subnet", "warning")


def _taken(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[tuple[str, AddressRange]]:
    named = [
        ("the virtual IP", cluster.vip.address if cluster.vip else ""),
        ("the endpoint", cluster.endpoint.rpartition(":")[0].strip("[]")),
        *((f"the address of host {host.name}", host.address) for host in hosts),
        *((f"the BGP peer {each.address}", each.address) for each in (cluster.bgp.peers if cluster.bgp else ())),
        *(("the pod subnet", subnet) for subnet in cluster.pod_subnets),
        *(("the Service subnet", subnet) for subnet in cluster.service_subnets),
    ]
    for what, text in named:
        with contextlib.suppress(ValueError):  # a DNS name, or an error that is reported for that setting
            yield f"{what} ({text})", parse_range(text)


def _failover(failover: Failover) -> Iterator[ConfigProblem]:
    move = failover.move_after_seconds
    reset = failover.reset_after_seconds
    if not 2 <= move <= 60:
        yield ConfigProblem("failover.moveAfterSeconds", f"{move} must be between 2 and 60")
    elif not move < reset <= 300:
        yield ConfigProblem(
            "failover.resetAfterSeconds", f"{reset} must be above moveAfterSeconds ({move}) and at most 300"
        )


def _usable(parsed: Address) -> bool:
    return not (parsed.is_loopback or parsed.is_unspecified or parsed.is_multicast or parsed.is_link_local)


def _subnets(path: str, texts: Sequence[str]) -> tuple[dict[str, Network], list[ConfigProblem]]:
    found: list[ConfigProblem] = []
    networks: dict[str, Network] = {}
    for number, text in enumerate(texts):
        here = f"{path}[{number}]"
        try:
            loose = ipaddress.ip_network(text, strict=False)
        except ValueError:
            found.append(ConfigProblem(here, f'"{text}" is not a subnet in CIDR notation, such as 10.244.0.0/16'))
            continue
        if "/" not in text:
            found.append(ConfigProblem(here, f'"{text}" has no prefix length, such as /16'))
        elif ipaddress.ip_address(text.split("/")[0]) != loose.network_address:
            found.append(ConfigProblem(here, f'"{text}" has host bits set; did you mean {loose}?'))
        else:
            networks[here] = loose
    if not texts:
        found.append(ConfigProblem(path, "at least one subnet is required"))
    elif len(texts) > 2 or (len(networks) == 2 and len({n.version for n in networks.values()}) == 1):
        found.append(ConfigProblem(path, "at most one IPv4 and one IPv6 subnet are allowed"))
    return networks, found


def node_prefixes(cluster: Cluster) -> dict[int, int]:
    """Return IP version → the prefix length of a node's pod subnet, from the settings or the controller manager."""
    settings = cluster.component("kube-controller-manager")
    given = {ip: settings.flag(f"node-cidr-mask-size-ipv{ip}", settings.flag("node-cidr-mask-size")) for ip in (4, 6)}
    usual = {ip: cluster.node_cidr_mask_size.of(ip) or NODE_PREFIX[ip] for ip in given}
    return {ip: int(text) if re.fullmatch(r"[0-9]{1,3}", text) else usual[ip] for ip, text in given.items()}


def _mask_sizes(cluster: Cluster) -> Iterator[ConfigProblem]:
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


def _pod_sizes(cluster: Cluster, pods: dict[str, Network], hosts: int, severity: Severity) -> Iterator[ConfigProblem]:
    prefixes = node_prefixes(cluster)
    manager = cluster.component("kube-controller-manager")
    if cluster.pod_network != "routed" and not allocates_pod_cidrs(manager):
        return  # the network plugin divides the subnet in its own way
    for path, network in pods.items():
        bits = prefixes[network.version] - network.prefixlen
        if prefixes[network.version] > network.max_prefixlen:
            yield ConfigProblem(path, f"{network} cannot be divided into subnets of size /{prefixes[network.version]}")
        elif bits < 0 or 2**bits < max(hosts, 1):
            part = prefixes[network.version]
            needed = max(hosts, 1)
            found = f"it has a /{part} for {2**bits if bits >= 0 else 0} of {needed} hosts"
            advice = f"use a /{part - (needed - 1).bit_length()}, or a larger subnet if more hosts will join"
            advice += ", or raise nodeCidrMaskSize" if cluster.node_cidr_mask_size.of(network.version) else ""
            yield ConfigProblem(path, f"{network} is too small: {found}; {advice}", severity if bits >= 0 else "error")
        elif bits > 16 and not (cluster.pod_network == "routed" and cluster.node_cidr_mask_size.of(network.version)):
            widest = prefixes[network.version] - 16
            yield ConfigProblem(path, f"{network} is too large: kube-controller-manager accepts at most a /{widest}")


def allocates_pod_cidrs(manager: ComponentSettings) -> bool:
    """Return whether the controller manager gives each node a part of the pod subnets, unless those are routed."""
    flag = "allocate-node-cidrs"
    return flag not in manager.extra_args or manager.flag(flag, "false") not in FALSE


def _service_sizes(
    pods: dict[str, Network], services: dict[str, Network], severity: Severity
) -> Iterator[ConfigProblem]:
    for path, network in services.items():
        bits = network.max_prefixlen - network.prefixlen
        if bits < 4:
            yield ConfigProblem(
                path, f"{network} is too small: it must hold at least 16 addresses (DNS uses the tenth)"
            )
        elif bits > 20:
            widest = network.max_prefixlen - 20
            yield ConfigProblem(path, f"{network} is too large: kube-apiserver accepts at most a /{widest}", severity)
    families = [{n.version for n in networks.values()} for networks in (pods, services)]
    if families[0] and families[1] and families[0] != families[1]:
        yield ConfigProblem(
            "serviceSubnets", "must have the same IP families as podSubnets (IPv4, IPv6 or both)", severity
        )


def _overlaps(pods: dict[str, Network], services: dict[str, Network], severity: Severity) -> Iterator[ConfigProblem]:
    for path, service in services.items():
        for other, pod in pods.items():
            if service.version == pod.version and service.overlaps(pod):
                yield ConfigProblem(path, f"{service} overlaps {other} ({pod})", severity)


def _outside(
    cluster: Cluster, hosts: Sequence[HostEntry], networks: dict[str, Network], severity: Severity
) -> Iterator[ConfigProblem]:
    advice = "choose a different subnet" if severity == "error" else "make sure that no pod or Service gets it"
    named = [("vip.address", cluster.vip.address)] if cluster.vip else []
    host, _, _ = cluster.endpoint.rpartition(":")
    named += [("endpoint", host.strip("[]"))]
    named += [(f"hosts[{number}].address", each.address) for number, each in enumerate(hosts)]
    for path, text in named:
        parsed = parse_address(text)
        for other, network in networks.items():
            if parsed is not None and parsed in network:
                yield ConfigProblem(path, f"{text} is inside {other} ({network}); {advice}", severity)


def _pod_network(cluster: Cluster) -> Iterator[ConfigProblem]:
    if cluster.pod_tunnel == "always" and (cluster.pod_network != "routed" or cluster.announces_pods):
        yield ConfigProblem("podTunnel", "always requires podNetwork: routed, without bgp.announcePodRanges")
    if cluster.pod_mtu and not 1280 <= cluster.pod_mtu <= 65535:
        yield ConfigProblem("podMtu", f"is {cluster.pod_mtu}, expected 1280 to 65535, or 0 to derive it from each host")
    if cluster.pod_mtu and cluster.pod_network != "routed":
        yield ConfigProblem("podMtu", "requires podNetwork: routed; set the MTU in your network plugin instead")
    if cluster.pod_network == "manifest" and all(isinstance(addon, Named) for addon in cluster.all_addons):
        yield ConfigProblem("podNetwork", "manifest requires addons; list the network plugin")


def _sans(path: str, sans: Sequence[str]) -> Iterator[ConfigProblem]:
    for number, san in enumerate(sans):
        if parse_address(san) is None and not is_name(san.removeprefix("*.")):
            yield ConfigProblem(f"{path}[{number}]", f'"{san}" is neither an IP address nor a DNS name')


def _component(name: str, settings: ComponentSettings) -> Iterator[ConfigProblem]:
    path = f"components.{name}"
    if name not in COMPONENTS:
        yield ConfigProblem(path, f"unknown component (expected one of {', '.join(COMPONENTS)})", at_key=True)
    if settings.run_mode != "static-pod":
        if name in _NO_RUN_MODE:
            yield ConfigProblem(f"{path}.runMode", f"cannot be changed: {name} {_NO_RUN_MODE[name]}")
        if settings.patch and name not in (PROXY, "kubelet"):
            message = f"ignored because patches apply only to static pods, and runMode is {settings.run_mode}"
            yield ConfigProblem(f"{path}.patch", message, "warning")


def _key(key: str) -> bool:
    prefix, slash, name = key.rpartition("/")
    return bool(_LABEL_NAME.fullmatch(name)) and (not slash or is_name(prefix))


def _hosts(hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    for number, host in enumerate(hosts):
        path = f"hosts[{number}]"
        if not is_host_name(host.name):
            expected = f"expected {HOST_NAME}, for example {suggest_host_name(host.name)}"
            yield ConfigProblem(f"{path}.name", f'"{host.name}" is not a valid node name ({expected})')
        parsed = parse_address(host.address)
        if host.address and (parsed is None or not _usable(parsed)):
            yield ConfigProblem(f"{path}.address", f'"{host.address}" is not an address that other hosts can reach')
        yield from check_labels_and_taints(path, host.labels, host.taints)
        for flag in host.kubelet_extra_args:
            if not re.fullmatch(r"[a-z0-9][A-Za-z0-9-]*", flag):
                yield ConfigProblem(f"{path}.kubeletExtraArgs", f'"{flag}" must be a flag without leading dashes')
        for component in host.run_modes:
            if component not in components_of(host.role):
                message = f"not configurable on a {host.role} host (expected {', '.join(components_of(host.role))})"
                yield ConfigProblem(f"{path}.runModes.{component}", message, at_key=True)
    bmcs = {f"hosts[{number}]": host.bmc for number, host in enumerate(hosts)}
    yield from (ConfigProblem(*error) for error in power.bmc_errors(bmcs))
    yield from _across_hosts(hosts)


def check_labels_and_taints(path: str, labels: Mapping[str, str], taints: Sequence[Taint]) -> Iterator[ConfigProblem]:
    """Yield a problem for each invalid label or taint."""
    for key, value in labels.items():
        if not _key(key) or (value and not _LABEL_NAME.fullmatch(value)):
            yield ConfigProblem(f"{path}.labels", f'"{key}={value}" is not a valid label')
    for index, taint in enumerate(taints):
        if not _key(taint.key) or (taint.value and not _LABEL_NAME.fullmatch(taint.value)):
            yield ConfigProblem(f"{path}.taints[{index}]", f'"{taint.key}={taint.value}" is not a valid taint')


def _across_hosts(hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    first: dict[str, int] = {}
    for number, host in enumerate(hosts):
        parsed = parse_address(host.address)
        for key, value in (("name", host.name.lower()), ("address", str(parsed) if parsed else "")):
            earlier = first.setdefault(f"{key} {value}", number) if value else number
            if earlier != number:
                yield ConfigProblem(
                    f"hosts[{number}].{key}", f"duplicate {key} {value} (also used by hosts[{earlier}])"
                )
    planes = sum(host.role == CONTROL_PLANE for host in hosts)
    if hosts and not planes:
        yield ConfigProblem("hosts", "no host has the role control-plane")
    elif planes and planes % 2 == 0:
        yield ConfigProblem(
            "hosts", f"{planes} control-plane hosts tolerate no more failures than {planes - 1}", "warning"
        )
