"""Validate the settings of the components: what would keep one from starting, or Kubefort from managing it."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from kubefort.config.pod_patch import patch_problems, patched_volumes
from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import flag_path, parse
from kubefort.config.volumes import default_volumes, file_problems, named_files, volume_problems
from kubefort.errors import InvalidInput
from kubefort.kubeadm import flags, hardening
from kubefort.kubeadm.addresses import MAX_PORT, ip_version
from kubefort.kubeadm.flags import ANY_ADDRESS, HOST_ADDRESS, LOOPBACKS, items
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.bounds import is_address
from kubefort.model.settings.cluster import (
    CONTROL_PLANE,
    Cluster,
    ComponentSettings,
    FlagValue,
    HostEntry,
    NodeCidrMaskSize,
    flag_values,
)
from kubefort.model.text import is_number

Flags = Mapping[str, FlagValue]


class FlagProblem(NamedTuple):
    """A flag, and what is wrong with it."""

    flag: str
    message: str


HEALTH_PATHS = ("/livez", "/readyz")
FALSE = ("false", "False", "FALSE", "f", "F", "0")
"""The spellings of false that a Go flag accepts."""

_SOME_ADDRESS = "192.0.2.1"
_DATA_REASON = "snapshots, restores and reset use /var/lib/etcd; to use another disk, mount it there"
_CERTIFICATE_REASON = "health checks verify the certificate that Kubefort issues; use certSans or tls-sni-cert-key"
_MEMBERSHIP_REASON = "Kubefort manages the etcd members"
FIXED: Mapping[str, Mapping[str, str]] = {
    # component → flag → why it cannot differ from the default
    "etcd": {
        "data-dir": _DATA_REASON,
        "wal-dir": _DATA_REASON,
        "config-file": "etcd would ignore all of its flags",
        "force-new-cluster": "each member would leave the cluster at every start; use `kfctl restore`",
        **dict.fromkeys(("name", "advertise-client-urls", "initial-advertise-peer-urls"), _MEMBERSHIP_REASON),
        **dict.fromkeys(("initial-cluster", "initial-cluster-state", "discovery", "discovery-srv"), _MEMBERSHIP_REASON),
    },
    "kube-apiserver": {
        "secure-port": "hosts reach each API server at port 6443; for another port, use loadBalancerPort",
        "advertise-address": "each API server advertises the address of its host; set hosts[].address",
        "service-cluster-ip-range": "certificates and DNS depend on it; set serviceSubnets",
        "tls-cert-file": _CERTIFICATE_REASON,
        "tls-private-key-file": _CERTIFICATE_REASON,
    },
    "kube-controller-manager": {
        "cluster-cidr": "kube-proxy and the pod network depend on it; set podSubnets",
        "service-cluster-ip-range": "it must match the API server's; set serviceSubnets",
    },
}
_REQUIRED_FLAGS = {
    # component → the default flags (space-separated) without which it does not start, or rejects Kubefort's credentials
    "etcd": "cert-file key-file peer-cert-file peer-key-file peer-trusted-ca-file listen-client-urls listen-peer-urls "
    "listen-metrics-urls",
    "kube-apiserver": "client-ca-file etcd-cafile etcd-certfile etcd-keyfile etcd-servers service-account-issuer "
    "service-account-key-file service-account-signing-key-file",
    "kube-controller-manager": "kubeconfig",
    "kube-scheduler": "kubeconfig",
}
_FLAG_DEPENDENCIES = (
    # A flag of the API server, and another one without which it exits.
    ("oidc-issuer-url", "oidc-client-id"),
    ("oidc-client-id", "oidc-issuer-url"),
    ("encryption-provider-config-automatic-reload", "encryption-provider-config"),
)
_LIST_DEFAULTS = {
    # (component, flag) → the items of its default, and what is lost without them
    ("kube-apiserver", "requestheader-allowed-names"): ("front-proxy-client", "APIs such as metrics-server's fail"),
    ("kube-controller-manager", "controllers"): ("*,bootstrapsigner,tokencleaner", "those controllers do not run"),
    ("etcd", "feature-gates"): ("InitialCorruptCheck", "a member with corrupt data can start"),
}
_SIGNERS = ("kubelet-client", "kubelet-serving", "kube-apiserver-client", "legacy-unknown")
_AUTHORIZER_FILE_FLAGS = {"Webhook": "authorization-webhook-config-file", "ABAC": "authorization-policy-file"}
_AUTHORIZATION_MODES = ("AlwaysAllow", "AlwaysDeny", "Node", "RBAC", *_AUTHORIZER_FILE_FLAGS)
_AUTHENTICATION_BETA = "apiserver.config.k8s.io/v1beta1"
_AUTHENTICATION_SINCE = {_AUTHENTICATION_BETA: 30, "apiserver.config.k8s.io/v1": 34}
"""The apiVersion of an authentication configuration → the first minor version of Kubernetes that reads it."""
_MASK_FLAGS = ("node-cidr-mask-size", "node-cidr-mask-size-ipv4", "node-cidr-mask-size-ipv6")


def component_problems(
    cluster: Cluster, hosts: Sequence[HostEntry], reserved_ports: Collection[int]
) -> Iterator[ConfigProblem]:
    """Yield the problems of all components' settings. `reserved_ports` are the default ports in use on a host."""
    for name, settings in cluster.components.items():
        malformed = list(_syntax_problems(name, settings))
        yield from malformed
        if name in CONTROL_PLANE_COMPONENTS and not malformed:
            yield from _etcd_variable_problems(name, cluster)
            yield from _flag_problems(name, cluster, reserved_ports)
            yield from _patch_and_file_problems(name, cluster, hosts)
    yield from address_problems(cluster, [host.address for host in hosts if host.role == CONTROL_PLANE])


def _syntax_problems(name: str, settings: ComponentSettings) -> Iterator[ConfigProblem]:
    """Yield the volumes, flags and environment variables that are malformed, whatever they mean."""
    path = f"components.{name}"
    is_control_plane = name in CONTROL_PLANE_COMPONENTS
    only_control_plane = f"applies only to {', '.join(CONTROL_PLANE_COMPONENTS)}"
    yield from volume_problems(f"{path}.extraVolumes", settings.extra_volumes)
    for flag, value in settings.extra_args.items():
        values = flag_values(value)
        if not re.fullmatch(r"[a-z0-9][\w-]*", flag, re.ASCII):
            yield ConfigProblem(f"{path}.extraArgs", f'"{flag}" must be a flag without leading dashes')
        elif any("\0" in text for text in values):
            yield ConfigProblem(flag_path(name, flag), "must not contain a null character")
        elif not is_control_plane and any(HOST_ADDRESS in text for text in values):
            yield ConfigProblem(flag_path(name, flag), f"{HOST_ADDRESS} {only_control_plane}")
    for variable in settings.extra_envs:
        if not re.fullmatch(r"[A-Za-z_]\w*", variable, re.ASCII):
            yield ConfigProblem(f"{path}.extraEnvs", f'"{variable}" is not the name of an environment variable')
    if settings.extra_envs and not is_control_plane:
        yield ConfigProblem(f"{path}.extraEnvs", only_control_plane)


def address_problems(cluster: Cluster, control_planes: Sequence[str]) -> Iterator[ConfigProblem]:
    """Yield a problem for each flag that listens on one fixed address. `control_planes` are the hosts' addresses."""
    for name, flag, address in flags.fixed_addresses(cluster):
        path = flag_path(name, flag)
        advice = f"for each host's own address, write {HOST_ADDRESS}"
        if address in control_planes and len(control_planes) > 1:
            yield ConfigProblem(path, f"only one of the control-plane hosts has the address {address}; {advice}")
        elif is_address(address):
            yield ConfigProblem(
                path, f"{name} starts only on a host that has the address {address}; {advice}", "warning"
            )


def _default_flags(name: str, cluster: Cluster) -> dict[str, str]:
    """Return a control-plane component's default flags, with placeholders for the host's name and address."""
    return flags.default_flags(name, cluster, "NAME", HOST_ADDRESS)


def _effective_flags(name: str, cluster: Cluster) -> Flags:
    """Return a control-plane component's default flags, combined with the operator's."""
    return flags.combine(name, _default_flags(name, cluster), cluster.component(name).extra_args)


def _etcd_variable_problems(name: str, cluster: Cluster) -> Iterator[ConfigProblem]:
    """If the component is etcd, yield each variable such as ETCD_DATA_DIR whose flag is set or fixed."""
    if name != "etcd":
        return
    taken_flags = (*_effective_flags(name, cluster), *FIXED[name])
    flag_by_variable = {f"ETCD_{flag.upper().replace('-', '_')}": flag for flag in taken_flags}
    for variable in sorted(cluster.component(name).extra_envs):
        if variable in flag_by_variable:
            message = f"conflicts with the flag --{flag_by_variable[variable]}"
            yield ConfigProblem(f"components.{name}.extraEnvs.{variable}", message)


def _flag_problems(name: str, cluster: Cluster, reserved_ports: Collection[int]) -> Iterator[ConfigProblem]:
    """Yield the errors in a control-plane component's flags or, if there are none, the warnings."""
    extra_args = cluster.component(name).extra_args
    defaults = _default_flags(name, cluster)
    effective = _effective_flags(name, cluster)
    errors = [
        *_protected_flag_errors(name, extra_args, defaults, effective),
        *_conflict_errors(name, extra_args),
        *_health_port_errors(name, cluster, reserved_ports),
    ]
    warnings = [
        *_unmanaged_file_warnings(extra_args, defaults),
        *_dropped_item_warnings(name, extra_args),
        *_dropped_signer_warnings(extra_args, defaults),
    ]
    if name == "etcd":
        errors += _etcd_listener_errors(cluster)
        errors += _etcd_timing_errors(cluster)
    elif name == "kube-apiserver":
        errors += _api_server_errors(cluster, effective)
        warnings += _authorization_warnings(effective)
    elif name == "kube-controller-manager":
        errors += _pod_range_errors(cluster, effective)

    for error in errors:
        yield ConfigProblem(flag_path(name, error.flag), error.message)
    if not errors:
        for warning in warnings:
            yield ConfigProblem(flag_path(name, warning.flag), warning.message, "warning")


def _patch_and_file_problems(name: str, cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield the problems of a control-plane component's patch or, if it has none, the files that it cannot reach."""
    settings = cluster.component(name)
    run_modes: set[str] = {host.run_modes[name] for host in hosts if name in host.run_modes}
    run_modes.add(settings.run_mode)

    # A patch applies only to a static pod.
    if "static-pod" in run_modes:
        volumes = (*default_volumes(name), *hardening.volumes(name, cluster), *settings.extra_volumes)
        problems = patch_problems(name, settings.patch, [volume.name for volume in volumes])
        if problems:
            yield from problems
            return
    # The component can rely on the patch's volumes only if it is a static pod on every host.
    is_static_pod_everywhere = run_modes == {"static-pod"}
    volumes_of_patch = patched_volumes(name, settings.patch) if is_static_pod_everywhere else []
    yield from file_problems(name, cluster, _unchanged_defaults(name, cluster), volumes_of_patch, run_modes)


def _unchanged_defaults(name: str, cluster: Cluster) -> dict[str, str]:
    """Return the flags from kubeadm and from hardening that the operator's flags neither change nor remove."""
    effective = _effective_flags(name, cluster)
    unchanged = {flag: value for flag, value in _default_flags(name, cluster).items() if effective.get(flag) == value}
    for flag, value in hardening.flags(name, cluster).items():
        if flag not in cluster.component(name).extra_args:
            unchanged[flag] = value
    return unchanged


def _protected_flag_errors(
    name: str, extra_args: Flags, defaults: Mapping[str, str], effective: Flags
) -> Iterator[FlagProblem]:
    """Yield the fixed flags that the operator changes, and the required ones that the operator removes.

    `extra_args` are the operator's flags for the component `name`, in which a flag without values is a removal.
    `effective` is the result of applying them to `defaults`.
    """
    for flag, value in extra_args.items():
        values = flag_values(value)
        fixed_reason = FIXED.get(name, {}).get(flag)
        is_changed = values != flag_values(defaults.get(flag))
        # The controller manager needs its subnets only to allocate pod ranges, which _pod_range_errors checks.
        is_allowed_removal = name == "kube-controller-manager" and not values
        is_required = flag in _REQUIRED_FLAGS[name].split()
        if fixed_reason and is_changed and not is_allowed_removal:
            yield FlagProblem(flag, f"cannot be changed: {fixed_reason}")
        elif is_required and not any(values) and not _has_substitute(name, flag, defaults, effective):
            yield FlagProblem(flag, f"cannot be removed: {name} needs it")


def _conflict_errors(name: str, extra_args: Flags) -> Iterator[FlagProblem]:
    for flag, conflicting_flag in flags.conflicts(name, extra_args, extra_args):
        # Each pair is listed in both orders, and is reported once.
        if flag < conflicting_flag:
            yield FlagProblem(conflicting_flag, f"cannot be combined with {flag}; remove one of them")


def _has_substitute(name: str, flag: str, defaults: Mapping[str, str], effective: Flags) -> bool:
    """Return whether a required flag may be left out, because a flag that takes its place is set."""
    if name == "kube-scheduler" and flag == "kubeconfig" and "config" in effective:
        return True
    return bool(flags.conflicts(name, {flag: defaults[flag]}, effective))


def _unmanaged_file_warnings(extra_args: Flags, defaults: Mapping[str, str]) -> Iterator[FlagProblem]:
    """Yield the flags that name the operator's file instead of one that Kubefort manages."""
    for flag, managed_file in named_files(defaults):
        values = flag_values(extra_args.get(flag))
        if values and managed_file not in values:
            yield FlagProblem(
                flag, f"Kubefort renews and rotates only {managed_file}; you must keep this file up to date"
            )


def _dropped_item_warnings(name: str, extra_args: Flags) -> Iterator[FlagProblem]:
    """Yield the list flags that replace a default list and do not mention one of its items.

    An item that the operator turns off explicitly (-name, name=false) counts as mentioned.
    """
    for (component, flag), (default, consequence) in _LIST_DEFAULTS.items():
        given = items(extra_args.get(flag))
        if component != name or not given:
            continue
        mentioned = {item.lstrip("-").partition("=")[0] for item in given}
        # A controller has two names, such as token-cleaner-controller and tokencleaner.
        mentioned |= {item.removesuffix("-controller").replace("-", "") for item in mentioned}
        dropped = [item for item in items(default) if item not in mentioned]
        if dropped:
            yield FlagProblem(flag, f"replaces the default, so {consequence}; add {','.join(dropped)} to the list")


def _dropped_signer_warnings(extra_args: Flags, defaults: Mapping[str, str]) -> Iterator[FlagProblem]:
    """Warn if only some signers get their own CA. That removes the default CA, which all signers share."""
    signer_flags = {f"cluster-signing-{signer}-cert-file" for signer in _SIGNERS}
    given = {flag for flag in signer_flags if any(flag_values(extra_args.get(flag)))}
    missing = signer_flags - given
    if given and missing and defaults.get("cluster-signing-cert-file"):
        message = f"turns off the other signers; also set {', '.join(sorted(missing))}, each with its key file"
        yield FlagProblem(min(given), message)


def _health_port_errors(name: str, cluster: Cluster, reserved_ports: Collection[int]) -> Iterator[FlagProblem]:
    """Check the port on which a component answers health checks, if the operator has changed it."""
    port = flags.health_port(name, cluster)
    if port == flags.default_health_port(name):
        return
    taken = {*reserved_ports, cluster.load_balancer_port}
    for component in CONTROL_PLANE_COMPONENTS:
        if component != name:
            taken.update(flags.ports(component, cluster))

    flag = "listen-metrics-urls" if name == "etcd" else "secure-port"
    if not 1 <= port <= MAX_PORT:
        yield FlagProblem(flag, "must be a port between 1 and 65535, because the health checks use it")
    elif port in taken:
        yield FlagProblem(flag, f"port {port} is used by another component")


def _etcd_listener_errors(cluster: Cluster) -> Iterator[FlagProblem]:
    """Check that other hosts and the health checks can still reach etcd with the operator's listen-*-urls."""
    # The URLs may have a placeholder for the host's address. Any address will do for this check.
    settings = flags.on_host(cluster.component("etcd"), _SOME_ADDRESS)
    for flag, port in (("listen-client-urls", flags.CLIENT_PORT), ("listen-peer-urls", flags.PEER_PORT)):
        urls = settings.flag(flag)
        if not urls:
            continue
        hosts = [listener.host for listener in flags.listeners(urls, "https") if listener.port == port]
        is_reachable = any(is_address(host) and host not in LOOPBACKS for host in hosts)
        listens_on_all = any(host in ANY_ADDRESS for host in hosts)
        if not is_reachable:
            yield FlagProblem(flag, f"other hosts could not connect; add https://{HOST_ADDRESS}:{port}")
        elif listens_on_all and len(hosts) > 1:
            yield FlagProblem(flag, f"a URL with all addresses must be the only one with port {port}")

    metrics_urls = settings.flag("listen-metrics-urls")
    if metrics_urls and not flags.local_metrics(metrics_urls):
        message = "the health checks need a URL such as http://127.0.0.1:2381 or http://0.0.0.0:2381"
        yield FlagProblem("listen-metrics-urls", message)


def _etcd_timing_errors(cluster: Cluster) -> Iterator[FlagProblem]:
    """Apply etcd's own limits to its heartbeat interval and election timeout."""
    settings = cluster.component("etcd")
    heartbeat_ms = settings.flag("heartbeat-interval", default="100")
    election_ms = settings.flag("election-timeout", default="1000")
    if not is_number(heartbeat_ms) or not is_number(election_ms):
        # kubefort.config.flag_check reports a malformed value.
        return
    shortest_election_ms = 5 * int(heartbeat_ms)
    if int(heartbeat_ms) == 0 or not shortest_election_ms <= int(election_ms) <= 50_000:
        flag = "election-timeout" if settings.flag("election-timeout") else "heartbeat-interval"
        message = f"election-timeout ({election_ms}) must be at least 5 times heartbeat-interval, and at most 50000"
        yield FlagProblem(flag, message)


def _api_server_errors(cluster: Cluster, effective: Flags) -> Iterator[FlagProblem]:
    settings = cluster.component("kube-apiserver")
    yield from _bind_address_errors(cluster)
    yield from _authentication_errors(cluster)
    yield from _flag_dependency_errors(cluster, effective)
    yield from _issuer_errors(settings, effective)

    enabled_plugins = set(items(effective.get("enable-admission-plugins")))
    disabled_plugins = set(items(effective.get("disable-admission-plugins")))
    if in_both := sorted(enabled_plugins & disabled_plugins):
        yield FlagProblem("disable-admission-plugins", f"{', '.join(in_both)} is also in enable-admission-plugins")

    node_ports = settings.flag("service-node-port-range")
    if node_ports and not _is_port_range(node_ports):
        yield FlagProblem("service-node-port-range", f'"{node_ports}" must be a range of ports such as 30000-32767')
    yield from _authorization_errors(effective)


def _bind_address_errors(cluster: Cluster) -> Iterator[FlagProblem]:
    bind_address = cluster.component("kube-apiserver").flag("bind-address")
    if not bind_address or bind_address in ANY_ADDRESS:
        return
    if cluster.vip:
        yield FlagProblem("bind-address", "must be 0.0.0.0 or ::, to include the virtual IP")
    elif cluster.load_balancer == "local":
        yield FlagProblem("bind-address", "must be 0.0.0.0 or ::, to include 127.0.0.1, because loadBalancer is local")
    elif bind_address in LOOPBACKS:
        yield FlagProblem("bind-address", f"other hosts could not connect; use 0.0.0.0, :: or {HOST_ADDRESS}")


def _authentication_errors(cluster: Cluster) -> Iterator[FlagProblem]:
    """Check --anonymous-auth, and the file in --authentication-config if cluster.yaml has its content."""
    settings = cluster.component("kube-apiserver")
    if settings.flag("anonymous-auth") in FALSE:
        reason = "the probes, the load balancer and the virtual IP check /livez and /readyz without credentials"
        advice = "use authentication-config to allow anonymous requests to only these paths"
        yield FlagProblem("anonymous-auth", f"{reason}; {advice}")
    path = settings.flag("authentication-config")
    for file in cluster.files:
        if file.path == path and file.content is not None:
            yield from authentication_config_errors(cluster, path, file.content)


def _flag_dependency_errors(cluster: Cluster, effective: Flags) -> Iterator[FlagProblem]:
    """Yield the API server's flags that lack a flag which they need, or that encryptionAtRest already sets."""
    settings = cluster.component("kube-apiserver")
    present = {flag for flag, value in effective.items() if value}
    if cluster.encryption_at_rest:
        if "encryption-provider-config" in settings.extra_args:
            message = "cannot be combined with encryptionAtRest, which sets this flag"
            yield FlagProblem("encryption-provider-config", message)
        present.add("encryption-provider-config")
    for flag, needed_flag in _FLAG_DEPENDENCIES:
        is_on = settings.flag(flag) not in ("", *FALSE)
        if is_on and needed_flag not in present:
            yield FlagProblem(flag, f"requires {needed_flag}")


def _issuer_errors(settings: ComponentSettings, effective: Flags) -> Iterator[FlagProblem]:
    oidc_issuer = settings.flag("oidc-issuer-url")
    if oidc_issuer and not oidc_issuer.startswith("https://"):
        yield FlagProblem("oidc-issuer-url", "must start with https://")
    issuers = flag_values(effective.get("service-account-issuer"))
    if len(issuers) != len(set(issuers)):
        yield FlagProblem("service-account-issuer", "lists an issuer twice")


def _is_port_range(text: str) -> bool:
    """Return whether `text` is FIRST-LAST, FIRST+OFFSET or a single port."""
    match = re.fullmatch(r"(?P<first>\d{1,5})(?:-(?P<last>\d{1,5})|\+\d{1,5})?", text)
    if not match:
        return False
    first = int(match["first"])
    last = int(match["last"] or first)
    return first <= last <= MAX_PORT


def authentication_config_errors(cluster: Cluster, path: str, content: bytes | str) -> Iterator[FlagProblem]:
    """Check the authentication configuration at `path` for common mistakes that make the API server exit or fail."""
    try:
        document = parse(content, path).data
    except InvalidInput:
        # The API server accepts more of YAML than this parser, such as aliases.
        return
    if not isinstance(document, dict):
        return
    yield from _api_version_errors(str(document.get("apiVersion")), cluster.kubernetes_version)
    if isinstance(document.get("jwt"), list):
        yield from _jwt_errors(document["jwt"])
    if isinstance(document.get("anonymous"), dict):
        if not _allows_anonymous_health_checks(document["anonymous"]):
            yield FlagProblem("authentication-config", f"must allow anonymous requests to {' and '.join(HEALTH_PATHS)}")
        if cluster.component("kube-apiserver").flag("anonymous-auth"):
            yield FlagProblem("anonymous-auth", f"cannot be combined with the field anonymous in {path}")


def _api_version_errors(api_version: str, kubernetes_version: str) -> Iterator[FlagProblem]:
    """Yield an error if the API server is too old for the apiVersion of its authentication configuration."""
    first_minor = _AUTHENTICATION_SINCE.get(api_version)
    match = re.match(r"v1\.(\d{1,3})\b", kubernetes_version)
    if first_minor is None or match is None:
        return
    minor = int(match[1])
    if minor < first_minor:
        has_beta = minor >= _AUTHENTICATION_SINCE[_AUTHENTICATION_BETA]
        advice = f"write {_AUTHENTICATION_BETA}" if has_beta else "use the oidc-* flags"
        message = f"{api_version} requires Kubernetes v1.{first_minor} or newer; {advice}"
        yield FlagProblem("authentication-config", message)


def _jwt_errors(authenticators: Sequence[object]) -> Iterator[FlagProblem]:
    for index, authenticator in enumerate(authenticators):
        issuer = authenticator.get("issuer") if isinstance(authenticator, dict) else None
        if not isinstance(issuer, dict):
            continue
        if not str(issuer.get("url")).startswith("https://"):
            yield FlagProblem("authentication-config", f"jwt[{index}].issuer.url must start with https://")
        ca = issuer.get("certificateAuthority")
        if ca and "-----END CERTIFICATE-----" not in str(ca):
            message = f"jwt[{index}].issuer.certificateAuthority must be a PEM certificate"
            yield FlagProblem("authentication-config", message)


def _allows_anonymous_health_checks(anonymous: Mapping[str, Any]) -> bool:
    if anonymous.get("enabled") is not True:
        return False
    conditions = anonymous.get("conditions")
    if not conditions:
        # Without conditions, every path is allowed.
        return True
    return isinstance(conditions, list) and all({"path": path} in conditions for path in HEALTH_PATHS)


def _authorization_errors(effective: Flags) -> Iterator[FlagProblem]:
    """Check --authorization-mode and the files of its modes, unless --authorization-config replaces them."""
    if effective.get("authorization-config"):
        return
    modes = items(effective.get("authorization-mode"))
    has_unknown_mode = any(mode not in _AUTHORIZATION_MODES for mode in modes)
    has_duplicate = len(modes) != len(set(modes))
    can_authorize_components = any(mode in ("RBAC", "Webhook", "ABAC") for mode in modes)
    if has_unknown_mode or has_duplicate:
        message = f"must list each mode at most once, out of {', '.join(_AUTHORIZATION_MODES)}"
        yield FlagProblem("authorization-mode", message)
    elif not modes or "AlwaysAllow" in modes:
        message = "AlwaysAllow, the default without this flag, turns off the anonymous health checks"
        yield FlagProblem("authorization-mode", message)
    elif not can_authorize_components:
        yield FlagProblem("authorization-mode", "must include RBAC, or the other components are denied access")

    for mode, file_flag in _AUTHORIZER_FILE_FLAGS.items():
        if mode in modes and not effective.get(file_flag):
            yield FlagProblem("authorization-mode", f"{mode} requires {file_flag}")
        elif mode not in modes and effective.get(file_flag):
            yield FlagProblem(file_flag, f"requires {mode} in authorization-mode, as in Node,RBAC,{mode}")


def _authorization_warnings(effective: Flags) -> Iterator[FlagProblem]:
    modes = items(effective.get("authorization-mode"))
    if modes and ("Node" not in modes or "RBAC" not in modes):
        message = "replaces the default, Node,RBAC; the other modes must authorize the components"
        yield FlagProblem("authorization-mode", message)


def _pod_range_errors(cluster: Cluster, effective: Flags) -> Iterator[FlagProblem]:
    """Check the flags with which the controller manager gives each node a range of the pod subnets."""
    settings = cluster.component("kube-controller-manager")
    allocate_values = flag_values(effective.get("allocate-node-cidrs"))
    # If a flag is repeated, its last value counts.
    allocates = bool(allocate_values) and allocate_values[-1] not in FALSE
    mask_flags = [flag for flag in _MASK_FLAGS if settings.flag(flag)]
    # The flag without an IP family cannot be used with dual-stack, or next to a flag with one.
    needs_family_flags = len(mask_flags) > 1 or len(cluster.pod_subnets) > 1

    has_mask_size_setting = cluster.node_cidr_mask_size != NodeCidrMaskSize()
    if mask_flags and has_mask_size_setting:
        yield FlagProblem(mask_flags[0], "cannot be combined with nodeCidrMaskSize; remove the flag")
    elif cluster.pod_network == "routed":
        reason = "with podNetwork: routed, Kubefort gives each host a pod range of the size in nodeCidrMaskSize"
        for flag in mask_flags:
            if settings.flag(flag) != _default_mask_size(flag, cluster):
                yield FlagProblem(flag, f"cannot be changed: {reason}")
        if allocates:
            yield FlagProblem("allocate-node-cidrs", f"cannot be changed: {reason}")
    elif allocates and not effective.get("cluster-cidr"):
        yield FlagProblem("cluster-cidr", "cannot be removed unless allocate-node-cidrs is false")
    elif allocates and "node-cidr-mask-size" in mask_flags and needs_family_flags:
        yield FlagProblem("node-cidr-mask-size", "use only node-cidr-mask-size-ipv4 and node-cidr-mask-size-ipv6")


def _default_mask_size(flag: str, cluster: Cluster) -> str:
    """Return the controller manager's default for one of _MASK_FLAGS."""
    if flag == "node-cidr-mask-size":
        is_ipv6 = any(ip_version(subnet) == 6 for subnet in cluster.pod_subnets)
    else:
        is_ipv6 = flag.endswith("ipv6")
    return "64" if is_ipv6 else "24"
