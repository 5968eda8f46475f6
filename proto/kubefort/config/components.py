"""Validate the settings of the components: what would keep one from starting, or Kubefort from managing it."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence

from kubefort.config.pod_patch import patch_problems, patched_volumes
from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child, parse
from kubefort.config.volumes import default_volumes, file_problems, named_files, volume_problems
from kubefort.errors import InvalidInput
from kubefort.kubeadm import flags, hardening
from kubefort.kubeadm.flags import ANY_ADDRESS, HOST_ADDRESS, LOOPBACKS, items
from kubefort.kubeadm.names import PORTS
from kubefort.model.bounds import is_address
from kubefort.model.settings.cluster import CONTROL_PLANE, Cluster, FlagValue, HostEntry, NodeCidrMaskSize, flag_values
from kubefort.model.text import is_number

Flags = Mapping[str, FlagValue]
Finding = tuple[str, str]
"""A flag, and what is wrong with it."""

HEALTH_PATHS = ("/livez", "/readyz")
FALSE = ("false", "False", "FALSE", "f", "F", "0")

_SOME_ADDRESS = "192.0.2.1"
_DATA = "snapshots, restores and reset use /var/lib/etcd; to use another disk, mount it there"
_CERTIFICATE = "health checks verify the certificate that Kubefort issues; use certSans or tls-sni-cert-key"
_MEMBERSHIP = "Kubefort manages the etcd members"
FIXED: Mapping[str, Mapping[str, str]] = {
    # component → flag → why it cannot differ from the default
    "etcd": {
        "data-dir": _DATA,
        "wal-dir": _DATA,
        "config-file": "etcd would ignore all of its flags",
        "force-new-cluster": "each member would leave the cluster at every start; use `kfctl restore`",
        **dict.fromkeys(("name", "advertise-client-urls", "initial-advertise-peer-urls"), _MEMBERSHIP),
        **dict.fromkeys(("initial-cluster", "initial-cluster-state", "discovery", "discovery-srv"), _MEMBERSHIP),
    },
    "kube-apiserver": {
        "secure-port": "hosts reach each API server at port 6443; for another port, use loadBalancerPort",
        "advertise-address": "each API server advertises the address of its host; set hosts[].address",
        "service-cluster-ip-range": "certificates and DNS depend on it; set serviceSubnets",
        "tls-cert-file": _CERTIFICATE,
        "tls-private-key-file": _CERTIFICATE,
    },
    "kube-controller-manager": {
        "cluster-cidr": "kube-proxy and the pod network depend on it; set podSubnets",
        "service-cluster-ip-range": "it must match the API server's; set serviceSubnets",
    },
}
_REQUIRED = {
    # component → the default flags without which it does not start, or rejects Kubefort's credentials
    "etcd": "cert-file key-file peer-cert-file peer-key-file peer-trusted-ca-file listen-client-urls listen-peer-urls "
    "listen-metrics-urls",
    "kube-apiserver": "client-ca-file etcd-cafile etcd-certfile etcd-keyfile etcd-servers service-account-issuer "
    "service-account-key-file service-account-signing-key-file",
    "kube-controller-manager": "kubeconfig",
    "kube-scheduler": "kubeconfig",
}
_NEEDS = (
    # A flag of the API server, and another one without which it exits.
    ("oidc-issuer-url", "oidc-client-id"),
    ("oidc-client-id", "oidc-issuer-url"),
    ("encryption-provider-config-automatic-reload", "encryption-provider-config"),
)
_LISTED = {
    # (component, flag) → the items of its default, and what is lost without them
    ("kube-apiserver", "enable-admission-plugins"): ("NodeRestriction", "a kubelet can change other nodes and pods"),
    ("kube-apiserver", "requestheader-allowed-names"): ("front-proxy-client", "APIs such as metrics-server's fail"),
    ("kube-controller-manager", "controllers"): ("*,bootstrapsigner,tokencleaner", "those controllers do not run"),
    ("etcd", "feature-gates"): ("InitialCorruptCheck", "a member with corrupt data can start"),
}
_SIGNERS = ("kubelet-client", "kubelet-serving", "kube-apiserver-client", "legacy-unknown")
_AUTHORIZERS = {"Webhook": "authorization-webhook-config-file", "ABAC": "authorization-policy-file"}
_MODES = ("AlwaysAllow", "AlwaysDeny", "Node", "RBAC", *_AUTHORIZERS)
_AUTHENTICATION_SINCE = {"apiserver.config.k8s.io/v1beta1": 30, "apiserver.config.k8s.io/v1": 34}
_MASKS = {"node-cidr-mask-size": "", "node-cidr-mask-size-ipv4": "24", "node-cidr-mask-size-ipv6": "64"}


def component_problems(
    cluster: Cluster, hosts: Sequence[HostEntry], reserved: Collection[int]
) -> Iterator[ConfigProblem]:
    """Yield the problems of all components' settings. `reserved` are the default ports of everything on a host."""
    for name, settings in cluster.components.items():
        path = f"components.{name}"
        found = list(volume_problems(f"{path}.extraVolumes", settings.extra_volumes))
        for flag, value in settings.extra_args.items():
            if not re.fullmatch(r"[a-z0-9][\w-]*", flag, re.ASCII):
                found.append(ConfigProblem(f"{path}.extraArgs", f'"{flag}" must be a flag without leading dashes'))
            elif any("\0" in each for each in flag_values(value)):
                found.append(ConfigProblem(child(f"{path}.extraArgs", flag), "must not contain a null character"))
            elif name not in PORTS and any(HOST_ADDRESS in each for each in flag_values(value)):
                message = f"{HOST_ADDRESS} applies only to {', '.join(PORTS)}"
                found.append(ConfigProblem(child(f"{path}.extraArgs", flag), message))
        for variable in settings.extra_envs:
            if not re.fullmatch(r"[A-Za-z_]\w*", variable, re.ASCII):
                found.append(
                    ConfigProblem(f"{path}.extraEnvs", f'"{variable}" is not the name of an environment variable')
                )
        if settings.extra_envs and name not in PORTS:
            found.append(ConfigProblem(f"{path}.extraEnvs", f"applies only to {', '.join(PORTS)}"))
        yield from found
        if name in PORTS and not found:
            yield from _control_plane(name, cluster, hosts, reserved)
    yield from address_problems(cluster, [host.address for host in hosts if host.role == CONTROL_PLANE])


def address_problems(cluster: Cluster, control_planes: Sequence[str]) -> Iterator[ConfigProblem]:
    """Yield a problem for each flag that listens on one fixed address. `control_planes` are the hosts' addresses."""
    for name, flag, address in flags.fixed_addresses(cluster):
        path = child(f"components.{name}.extraArgs", flag)
        instead = f"for each host's own address, write {HOST_ADDRESS}"
        if address in control_planes and len(control_planes) > 1:
            yield ConfigProblem(path, f"only one of the control-plane hosts has the address {address}; {instead}")
        elif is_address(address):
            yield ConfigProblem(
                path, f"{name} starts only on a host that has the address {address}; {instead}", "warning"
            )


def _control_plane(
    name: str, cluster: Cluster, hosts: Sequence[HostEntry], reserved: Collection[int]
) -> Iterator[ConfigProblem]:
    settings = cluster.component(name)
    path = f"components.{name}"
    extra = settings.extra_args
    defaults = flags.default_flags(name, cluster, "NAME", HOST_ADDRESS)
    combined = flags.combine(name, defaults, extra)
    errors = [*_general(name, extra, defaults, combined), *_port(name, cluster, reserved)]
    warnings = [*_unmanaged(extra, defaults), *_dropped(name, extra, defaults)]
    if name == "etcd":
        errors += _etcd(cluster)
        variables = {f"ETCD_{flag.upper().replace('-', '_')}": flag for flag in (*combined, *FIXED[name])}
        for variable in sorted(settings.extra_envs.keys() & variables):
            yield ConfigProblem(f"{path}.extraEnvs.{variable}", f"conflicts with the flag --{variables[variable]}")
    elif name == "kube-apiserver":
        errors += [*_api_server(cluster, combined), *_authorization(combined)]
        warnings += _weak_authorization(combined)
    elif name == "kube-controller-manager":
        errors += _controller_manager(cluster, combined)
    yield from (ConfigProblem(child(f"{path}.extraArgs", flag), message) for flag, message in errors)
    if not errors:
        yield from (ConfigProblem(child(f"{path}.extraArgs", flag), message, "warning") for flag, message in warnings)

    modes = {settings.run_mode, *(host.run_modes[name] for host in hosts if name in host.run_modes)}
    names = [each.name for each in (*default_volumes(name), *hardening.volumes(name, cluster), *settings.extra_volumes)]
    invalid = patch_problems(name, settings.patch, names) if "static-pod" in modes else []
    yield from invalid
    if not invalid:
        patched = patched_volumes(name, settings.patch) if modes == {"static-pod"} else []
        kept = {flag: value for flag, value in defaults.items() if combined.get(flag) == value}
        kept |= {flag: value for flag, value in hardening.flags(name, cluster).items() if flag not in extra}
        yield from file_problems(name, cluster, kept, patched, set(modes))


def _general(name: str, extra: Flags, defaults: Mapping[str, str], combined: Flags) -> Iterator[Finding]:
    for flag, value in extra.items():
        values = flag_values(value)
        reason = FIXED.get(name, {}).get(flag)
        unused = name == "kube-controller-manager" and not values  # see _controller_manager
        if reason and not unused and values != flag_values(defaults.get(flag)):
            yield flag, f"cannot be changed: {reason}"
        elif flag in _REQUIRED[name].split() and not any(values) and not _replaced(name, flag, defaults, combined):
            yield flag, f"cannot be removed: {name} needs it"
    for one, other in flags.conflicts(name, extra, extra):
        if one < other:
            yield other, f"cannot be combined with {one}; remove one of them"


def _replaced(name: str, flag: str, defaults: Mapping[str, str], combined: Flags) -> bool:
    by_file = (name, flag) == ("kube-scheduler", "kubeconfig") and "config" in combined
    return by_file or bool(flags.conflicts(name, {flag: defaults[flag]}, combined))


def _unmanaged(extra: Flags, defaults: Mapping[str, str]) -> Iterator[Finding]:
    for flag, file in named_files(defaults):
        if (values := flag_values(extra.get(flag))) and file not in values:
            yield flag, f"Kubefort renews and rotates only {file}; you must keep this file up to date"


def _dropped(name: str, extra: Flags, defaults: Mapping[str, str]) -> Iterator[Finding]:
    """Yield the flags that seem to add something, but also take a default away. Turning an item off is a decision."""
    disabled = items(extra.get("disable-admission-plugins"))
    for (component, flag), (usual, effect) in _LISTED.items():
        if component == name and (given := items(extra.get(flag))):
            named = {each.lstrip("-").partition("=")[0] for each in (*given, *disabled)}
            named |= {each.removesuffix("-controller").replace("-", "") for each in named}  # each has two names
            if lost := ",".join(each for each in items(usual) if each not in named):
                yield flag, f"replaces the default, so {effect}; add {lost} to the list"
    signers = {f"cluster-signing-{signer}-cert-file" for signer in _SIGNERS}
    given_signers = {flag for flag in signers if any(flag_values(extra.get(flag)))}
    if given_signers and given_signers != signers and defaults.get("cluster-signing-cert-file"):
        others = ", ".join(sorted(signers - given_signers))
        yield min(given_signers), f"turns off the other signers; also set {others}, each with its key file"


def _port(name: str, cluster: Cluster, reserved: Collection[int]) -> Iterator[Finding]:
    flag = "listen-metrics-urls" if name == "etcd" else "secure-port"
    port = flags.ports(name, cluster)[-1]
    others = [each for other in PORTS if other != name for each in flags.ports(other, cluster)]
    if port == PORTS[name][-1]:
        return
    if not 0 < port < 65536:
        yield flag, "must be a port between 1 and 65535, because the health checks use it"
    elif port in (*reserved, *others, cluster.load_balancer_port):
        yield flag, f"port {port} is used by another component"


def _etcd(cluster: Cluster) -> Iterator[Finding]:
    settings = flags.on_host(cluster.component("etcd"), _SOME_ADDRESS)
    for flag, port in (("listen-client-urls", flags.CLIENT_PORT), ("listen-peer-urls", flags.PEER_PORT)):
        if urls := settings.flag(flag):
            hosts = [listener.host for listener in flags.listeners(urls, "https") if listener.port == port]
            if not any(is_address(host) and host not in LOOPBACKS for host in hosts):
                yield flag, f"other hosts could not connect; add https://{HOST_ADDRESS}:{port}"
            elif len(hosts) > 1 and set(hosts) & set(ANY_ADDRESS):
                yield flag, f"a URL with all addresses must be the only one with port {port}"
    if (urls := settings.flag("listen-metrics-urls")) and not flags.local_metrics(urls):
        yield "listen-metrics-urls", "the health checks need a URL such as http://127.0.0.1:2381 or http://0.0.0.0:2381"
    heartbeat = settings.flag("heartbeat-interval", "100")
    election = settings.flag("election-timeout", "1000")
    if is_number(heartbeat) and is_number(election) and not 0 < 5 * int(heartbeat) <= int(election) <= 50_000:
        flag = "election-timeout" if settings.flag("election-timeout") else "heartbeat-interval"
        yield flag, f"election-timeout ({election}) must be at least 5 times heartbeat-interval, and at most 50000"


def _api_server(cluster: Cluster, combined: Flags) -> Iterator[Finding]:
    settings = cluster.component("kube-apiserver")
    bound = settings.flag("bind-address") or "::"
    if bound not in ANY_ADDRESS and (cluster.vip or cluster.load_balancer == "local"):
        also = "the virtual IP" if cluster.vip else "127.0.0.1, because loadBalancer is local"
        yield "bind-address", f"must be 0.0.0.0 or ::, to include {also}"
    elif bound in LOOPBACKS:
        yield "bind-address", f"other hosts could not connect; use 0.0.0.0, :: or {HOST_ADDRESS}"
    if settings.flag("anonymous-auth") in FALSE:
        reason = "the probes, the load balancer and the virtual IP check /livez and /readyz without credentials"
        yield "anonymous-auth", f"{reason}; use authentication-config to allow anonymous requests to only these paths"
    path = settings.flag("authentication-config")
    for content in (file.content for file in cluster.files if file.path == path and file.content is not None):
        yield from authentication_findings(cluster, path, content)
    if cluster.encryption_at_rest:
        if "encryption-provider-config" in settings.extra_args:
            yield "encryption-provider-config", "cannot be combined with encryptionAtRest, which sets this flag"
        combined = {**combined, "encryption-provider-config": "set"}
    for flag, needed in _NEEDS:
        if settings.flag(flag) not in ("", *FALSE) and not combined.get(needed):
            yield flag, f"requires {needed}"
    if (issuer := settings.flag("oidc-issuer-url")) and not issuer.startswith("https://"):
        yield "oidc-issuer-url", "must start with https://"
    issuers = flag_values(combined.get("service-account-issuer"))
    if len(issuers) != len(set(issuers)):
        yield "service-account-issuer", "lists an issuer twice"
    enabled, disabled = (items(combined.get(f"{each}-admission-plugins")) for each in ("enable", "disable"))
    if both := sorted(set(enabled) & set(disabled)):
        yield "disable-admission-plugins", f"{', '.join(both)} is also in enable-admission-plugins"
    if ports := settings.flag("service-node-port-range"):
        match = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5})|\+\d{1,5})?", ports)
        if not match or not int(match[1]) <= int(match[2] or match[1]) < 65536:
            yield "service-node-port-range", f'"{ports}" must be a range of ports such as 30000-32767'


def authentication_findings(cluster: Cluster, path: str, content: bytes | str) -> Iterator[Finding]:
    """Check the authentication configuration at `path` for common mistakes that make the API server exit or fail."""
    try:
        document = parse(content, path).data
    except InvalidInput:
        return  # the API server accepts more of YAML, such as aliases
    if not isinstance(document, dict):
        return
    since = _AUTHENTICATION_SINCE.get(str(document.get("apiVersion")), 0)
    if (version := re.match(r"v1\.(\d{1,3})\b", cluster.kubernetes_version)) and int(version[1]) < since:
        instead = "write apiserver.config.k8s.io/v1beta1" if int(version[1]) >= 30 else "use the oidc-* flags"
        yield "authentication-config", f"{document['apiVersion']} requires Kubernetes v1.{since} or newer; {instead}"
    for number, each in enumerate(jwt if isinstance(jwt := document.get("jwt"), list) else ()):
        if isinstance(each, dict) and isinstance(issuer := each.get("issuer"), dict):
            if not str(issuer.get("url")).startswith("https://"):
                yield "authentication-config", f"jwt[{number}].issuer.url must start with https://"
            if (ca := issuer.get("certificateAuthority")) and "-----END CERTIFICATE-----" not in str(ca):
                yield "authentication-config", f"jwt[{number}].issuer.certificateAuthority must be a PEM certificate"
    anonymous = document.get("anonymous")
    if not isinstance(anonymous, dict):
        return
    conditions = anonymous.get("conditions") or [{"path": each} for each in HEALTH_PATHS]
    allowed = isinstance(conditions, list) and all({"path": each} in conditions for each in HEALTH_PATHS)
    if anonymous.get("enabled") is not True or not allowed:
        yield "authentication-config", f"must allow anonymous requests to {' and '.join(HEALTH_PATHS)}"
    if cluster.component("kube-apiserver").flag("anonymous-auth"):
        yield "anonymous-auth", f"cannot be combined with the field anonymous in {path}"


def _authorization(combined: Flags) -> Iterator[Finding]:
    if combined.get("authorization-config"):
        return
    modes = items(combined.get("authorization-mode"))
    if not set(modes) <= set(_MODES) or len(modes) != len(set(modes)):
        yield "authorization-mode", f"must list each mode at most once, out of {', '.join(_MODES)}"
    elif not modes or "AlwaysAllow" in modes:
        yield "authorization-mode", "AlwaysAllow, the default without this flag, turns off the anonymous health checks"
    elif not set(modes) & {"RBAC", *_AUTHORIZERS}:
        yield "authorization-mode", "must include RBAC, or the other components are denied access"
    for mode, flag in _AUTHORIZERS.items():
        if mode in modes and not combined.get(flag):
            yield "authorization-mode", f"{mode} requires {flag}"
        elif mode not in modes and combined.get(flag):
            yield flag, f"requires {mode} in authorization-mode, as in Node,RBAC,{mode}"


def _weak_authorization(combined: Flags) -> Iterator[Finding]:
    if (modes := items(combined.get("authorization-mode"))) and not {"Node", "RBAC"} <= set(modes):
        yield "authorization-mode", "replaces the default, Node,RBAC; the other modes must authorize the components"


def _controller_manager(cluster: Cluster, combined: Flags) -> Iterator[Finding]:
    settings = cluster.component("kube-controller-manager")
    allocates = ("false", *flag_values(combined.get("allocate-node-cidrs")))[-1] not in FALSE
    masks = [flag for flag in _MASKS if settings.flag(flag)]
    if masks and cluster.node_cidr_mask_size != NodeCidrMaskSize():
        yield masks[0], "cannot be combined with nodeCidrMaskSize; remove the flag"
    elif cluster.pod_network == "routed":
        reason = "with podNetwork: routed, Kubefort gives each host a pod range of the size in nodeCidrMaskSize"
        usual = _MASKS | {"node-cidr-mask-size": "64" if ":" in "".join(cluster.pod_subnets) else "24"}
        yield from ((flag, f"cannot be changed: {reason}") for flag in masks if settings.flag(flag) != usual[flag])
        if allocates:
            yield "allocate-node-cidrs", f"cannot be changed: {reason}"
    elif allocates and not combined.get("cluster-cidr"):
        yield "cluster-cidr", "cannot be removed unless allocate-node-cidrs is false"
    elif allocates and "node-cidr-mask-size" in masks and (len(masks) > 1 or len(cluster.pod_subnets) > 1):
        yield "node-cidr-mask-size", "use only node-cidr-mask-size-ipv4 and node-cidr-mask-size-ipv6"
