"""The checks of the CIS Kubernetes Benchmark that depend on cluster.yaml, and warnings for the ones that it breaks.

docs/reference/cis.md lists them, together with the checks of files.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from kubefort.config.components import FALSE
from kubefort.config.problem import ConfigProblem
from kubefort.kubeadm import flags, hardening, kubelet
from kubefort.kubeadm.documents import seconds
from kubefort.kubeadm.names import PROXY
from kubefort.kubeadm.proxy import proxy_mode
from kubefort.model.settings.cluster import Cluster, FlagValue, HostEntry, flag_values
from kubefort.model.text import is_number


class SettingRule(NamedTuple):
    """A condition on the values of a setting.

    A setting that is not set has no values. A repeated flag has several, of which most flags use only the last.
    """

    text: str
    holds: Callable[[Sequence[str]], bool]


class BenchmarkCheck(NamedTuple):
    """A rule for each of the space-separated `flags`. `field` is the same setting in a configuration file, if any."""

    id: str
    component: str
    flags: str
    rule: SettingRule
    field: str | None = None

    @property
    def requirement(self) -> str:
        names = [self.field] if self.field else self.flags.split()
        subject = " and ".join(f"`{name}`" for name in names)
        return f"{subject} must {self.rule.text}"

    def failing(self, given: Mapping[str, FlagValue], config: Mapping[str, object]) -> list[str]:
        """Return the flags for which a component with these flags and this configuration file fails the check."""
        values_in_file = _field_values(config, self.field) if self.field else ()
        failing_flags = []
        for flag in self.flags.split():
            # A flag overrides the configuration file.
            values = flag_values(given.get(flag)) or values_in_file
            if not self.rule.holds(values):
                failing_flags.append(flag)
        return failing_flags


def _field_values(config: object, path: str) -> tuple[str, ...]:
    """Return the field at a path such as `a.b` in the form of a flag's values: none, one, or the items of a list."""
    value = config
    for key in path.split("."):
        value = value.get(key) if isinstance(value, Mapping) else None
    if value is None:
        return ()
    if isinstance(value, list):
        return tuple(str(item) for item in value)
    return (str(value),)


def _items(values: Sequence[str]) -> set[str]:
    return set(flags.items(tuple(values)))


def _includes(item: str) -> SettingRule:
    return SettingRule(f"include {item}", lambda values: item in _items(values))


def _excludes(item: str) -> SettingRule:
    return SettingRule(f"not include {item}", lambda values: item not in _items(values))


def _at_least(minimum: int) -> SettingRule:
    def holds(values: Sequence[str]) -> bool:
        return bool(values) and is_number(values[-1]) and int(values[-1]) >= minimum

    return SettingRule(f"be at least {minimum}", holds)


def _is_set(values: Sequence[str]) -> bool:
    return bool(values) and values[-1] != ""


def _is_false(values: Sequence[str]) -> bool:
    return bool(values) and values[-1] in FALSE


def _is_true(values: Sequence[str]) -> bool:
    return bool(values) and values[-1] not in FALSE


def _is_loopback_or_unset(values: Sequence[str]) -> bool:
    return not _is_set(values) or re.fullmatch(r"(127\.0\.0\.1|\[::1\])(:\d+)?|::1", values[-1]) is not None


def _has_only_strong_ciphers(values: Sequence[str]) -> bool:
    suites = _items(values)
    return bool(suites) and suites <= _STRONG_CIPHERS


_STRONG_CIPHERS = {
    *hardening.CIPHER_SUITES,
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
}

_SET = SettingRule("be set", _is_set)
_UNSET = SettingRule("not be set", lambda values: not _is_set(values))
_FALSE = SettingRule("be false", _is_false)
_TRUE = SettingRule("be true", _is_true)
_NOT_FALSE = SettingRule("not be false", lambda values: not _is_false(values))
_NOT_TRUE = SettingRule("not be true", lambda values: not _is_true(values))
_NO_PORT = SettingRule("be 0 or not set", lambda values: not values or values[-1] == "0")
_NOT_ZERO = SettingRule("not be 0", lambda values: not values or seconds(values[-1]) != 0)
_LOOPBACK = SettingRule("be a loopback address", lambda values: bool(values) and values[-1] in flags.LOOPBACKS)
_LOCAL = SettingRule("be a loopback address or not set", _is_loopback_or_unset)
_CIPHERS = SettingRule("list only strong cipher suites", _has_only_strong_ciphers)

_API = "kube-apiserver"
_MANAGER = "kube-controller-manager"
_SCHEDULER = "kube-scheduler"
CHECKS = (
    BenchmarkCheck("1.2.2", _API, "token-auth-file", _UNSET),
    BenchmarkCheck("1.2.4", _API, "kubelet-client-certificate kubelet-client-key", _SET),
    BenchmarkCheck("1.2.5", _API, "kubelet-certificate-authority", _SET),
    BenchmarkCheck("1.2.6", _API, "authorization-mode", _excludes("AlwaysAllow")),
    BenchmarkCheck("1.2.7", _API, "authorization-mode", _includes("Node")),
    BenchmarkCheck("1.2.8", _API, "authorization-mode", _includes("RBAC")),
    BenchmarkCheck("1.2.10", _API, "enable-admission-plugins", _excludes("AlwaysAdmit")),
    BenchmarkCheck("1.2.12", _API, "disable-admission-plugins", _excludes("ServiceAccount")),
    BenchmarkCheck("1.2.13", _API, "disable-admission-plugins", _excludes("NamespaceLifecycle")),
    BenchmarkCheck("1.2.14", _API, "enable-admission-plugins", _includes("NodeRestriction")),
    BenchmarkCheck("1.2.15", _API, "profiling", _FALSE),
    BenchmarkCheck("1.2.16", _API, "audit-log-path", _SET),
    BenchmarkCheck("1.2.17", _API, "audit-log-maxage", _at_least(30)),
    BenchmarkCheck("1.2.18", _API, "audit-log-maxbackup", _at_least(10)),
    BenchmarkCheck("1.2.19", _API, "audit-log-maxsize", _at_least(100)),
    BenchmarkCheck("1.2.21", _API, "service-account-lookup", _NOT_FALSE),
    BenchmarkCheck("1.2.22", _API, "service-account-key-file", _SET),
    BenchmarkCheck("1.2.23", _API, "etcd-certfile etcd-keyfile", _SET),
    BenchmarkCheck("1.2.24", _API, "tls-cert-file tls-private-key-file", _SET),
    BenchmarkCheck("1.2.25", _API, "client-ca-file", _SET),
    BenchmarkCheck("1.2.26", _API, "etcd-cafile", _SET),
    BenchmarkCheck("1.2.27", _API, "encryption-provider-config", _SET),
    BenchmarkCheck("1.2.29", _API, "tls-cipher-suites", _CIPHERS),
    BenchmarkCheck("1.2.30", _API, "service-account-extend-token-expiration", _FALSE),
    BenchmarkCheck("1.3.1", _MANAGER, "terminated-pod-gc-threshold", _SET),
    BenchmarkCheck("1.3.2", _MANAGER, "profiling", _FALSE),
    BenchmarkCheck("1.3.3", _MANAGER, "use-service-account-credentials", _TRUE),
    BenchmarkCheck("1.3.4", _MANAGER, "service-account-private-key-file", _SET),
    BenchmarkCheck("1.3.5", _MANAGER, "root-ca-file", _SET),
    BenchmarkCheck("1.3.6", _MANAGER, "feature-gates", _excludes("RotateKubeletServerCertificate=false")),
    BenchmarkCheck("1.3.7", _MANAGER, "bind-address", _LOOPBACK),
    BenchmarkCheck("1.4.1", _SCHEDULER, "profiling", _FALSE),
    BenchmarkCheck("1.4.2", _SCHEDULER, "bind-address", _LOOPBACK),
    BenchmarkCheck("2.1", "etcd", "cert-file key-file", _SET),
    BenchmarkCheck("2.2", "etcd", "client-cert-auth", _TRUE),
    BenchmarkCheck("2.3", "etcd", "auto-tls", _NOT_TRUE),
    BenchmarkCheck("2.4", "etcd", "peer-cert-file peer-key-file", _SET),
    BenchmarkCheck("2.5", "etcd", "peer-client-cert-auth", _TRUE),
    BenchmarkCheck("2.6", "etcd", "peer-auto-tls", _NOT_TRUE),
    BenchmarkCheck("2.7", "etcd", "trusted-ca-file", _SET),
    BenchmarkCheck("3.2.1", _API, "audit-policy-file", _SET),
    BenchmarkCheck("4.2.1", "kubelet", "anonymous-auth", _FALSE, "authentication.anonymous.enabled"),
    BenchmarkCheck("4.2.2", "kubelet", "authorization-mode", _excludes("AlwaysAllow"), "authorization.mode"),
    BenchmarkCheck("4.2.3", "kubelet", "client-ca-file", _SET, "authentication.x509.clientCAFile"),
    BenchmarkCheck("4.2.4", "kubelet", "read-only-port", _NO_PORT, "readOnlyPort"),
    BenchmarkCheck(
        "4.2.5", "kubelet", "streaming-connection-idle-timeout", _NOT_ZERO, "streamingConnectionIdleTimeout"
    ),
    BenchmarkCheck("4.2.6", "kubelet", "make-iptables-util-chains", _NOT_FALSE, "makeIPTablesUtilChains"),
    BenchmarkCheck("4.2.10", "kubelet", "rotate-certificates", _TRUE, "rotateCertificates"),
    BenchmarkCheck("4.2.12", "kubelet", "tls-cipher-suites", _CIPHERS, "tlsCipherSuites"),
    BenchmarkCheck("4.3.1", PROXY, "metrics-bind-address", _LOCAL, "metricsBindAddress"),
)

_CAUSES = {"1.2.5": "kubeletServingCertificates", "1.2.27": "encryptionAtRest", "4.2.10": "certificateAuthorities"}
"""Check → the cluster.yaml field that breaks it, if the operator has not set the flag itself."""


def broken(cluster: Cluster, hosts: Sequence[HostEntry] = ()) -> Iterator[tuple[BenchmarkCheck, str]]:
    """Yield each check that valid settings break, with the cluster.yaml path of the cause."""
    for check in CHECKS:
        if not _runs_component(cluster, check.component):
            continue
        failing_flags = _failing_flags(check, cluster)
        for flag in failing_flags:
            yield check, _cause_path(check, flag, cluster)
        # A check that the cluster's settings break is not reported again for each host.
        if check.component == "kubelet" and not failing_flags:
            for path in _host_cause_paths(check, cluster, hosts):
                yield check, path


def _runs_component(cluster: Cluster, component: str) -> bool:
    if component == "etcd":
        return not cluster.external_etcd
    if component == PROXY:
        return proxy_mode(cluster) != "none"
    return True


def _cause_path(check: BenchmarkCheck, flag: str, cluster: Cluster) -> str:
    """Return the cluster.yaml path of the setting because of which `flag` fails the check."""
    component = check.component
    if flag in cluster.component(component).extra_args:
        return f"components.{component}.extraArgs.{flag}"
    # A few checks depend on another setting, unless the operator has set the kubelet's own field.
    sets_kubelet_field = check.field is not None and check.field in cluster.kubelet
    if check.id in _CAUSES and not sets_kubelet_field:
        return _CAUSES[check.id]
    if check.field:
        section = "kubeProxy" if component == PROXY else component
        return f"{section}.{check.field}"
    return f"components.{component}"


def _host_cause_paths(check: BenchmarkCheck, cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[str]:
    """Yield the cluster.yaml path of each kubelet setting of a pool or a host that breaks the check."""
    kubelets = {f"nodePools[{index}]": pool.own_kubelet for index, pool in enumerate(cluster.node_pools)}
    kubelets |= {f"hosts[{index}]": host.own_kubelet for index, host in enumerate(hosts)}
    for path, own_kubelet in kubelets.items():
        for flag in _failing_flags(check, kubelet.for_host(cluster, own_kubelet)):
            if flag in own_kubelet.flags:
                yield f"{path}.kubeletExtraArgs.{flag}"
            else:
                yield f"{path}.kubelet.{check.field}"


def _failing_flags(check: BenchmarkCheck, cluster: Cluster) -> list[str]:
    """Run a check on the flags and the configuration file that its component gets from these settings."""
    extra_args = cluster.component(check.component).extra_args
    if check.component == PROXY:
        return check.failing(extra_args, cluster.kube_proxy)
    if check.component == "kubelet":
        host_defaults = {"rotateCertificates": "kubernetes" not in cluster.external_cas}
        return check.failing(extra_args, kubelet.configuration(cluster, host_defaults))
    return check.failing(_control_plane_flags(check.component, cluster), config={})


def _control_plane_flags(component: str, cluster: Cluster) -> dict[str, FlagValue]:
    """Return the flags of a control-plane component, with placeholders for the values that no check reads."""
    settings = cluster.component(component)
    defaults = flags.default_flags(component, cluster, "NAME", "ADDRESS") | hardening.flags(component, cluster)
    if component == _API and cluster.kubelet_serving_certificates == "verified":
        defaults["kubelet-certificate-authority"] = "set"
    if component == "etcd":
        # etcd reads the variable ETCD_AUTO_TLS like the flag --auto-tls.
        for variable, value in settings.extra_envs.items():
            if variable.startswith("ETCD_"):
                flag = variable.removeprefix("ETCD_").lower().replace("_", "-")
                defaults[flag] = value
    return flags.combine(component, defaults, settings.extra_args)


def problems(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield a warning for each part of `profile: cis` that the other settings, which must be valid, turn off."""
    if cluster.profile != "cis":
        return
    for check, path in broken(cluster, hosts):
        message = f"breaks CIS check {check.id} of {check.component}: {check.requirement.replace('`', '')}"
        yield ConfigProblem(path, message, "warning")
    extra_args = cluster.component(_API).extra_args
    path = f"components.{_API}.extraArgs"
    if "PodSecurity" in flags.items(extra_args.get("disable-admission-plugins")):
        yield ConfigProblem(
            f"{path}.disable-admission-plugins", "turns off the profile's Pod Security admission", "warning"
        )
    elif "admission-control-config-file" in extra_args:
        message = "replaces the profile's Pod Security defaults; configure the PodSecurity plugin in this file"
        yield ConfigProblem(f"{path}.admission-control-config-file", message, "warning")
