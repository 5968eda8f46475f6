"""The checks of the CIS Kubernetes Benchmark that depend on cluster.yaml, and warnings for the ones that it breaks.

docs/reference/cis.md lists them, together with the checks of files.
"""

from __future__ import annotations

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
    """A condition on the values of a setting. There are no values if it is not set."""

    text: str
    holds: Callable[[Sequence[str]], bool]


class BenchmarkCheck(NamedTuple):
    """A rule for each of the space-separated `flags`. `field` is the same setting in the configuration file."""

    id: str
    component: str
    flags: str
    rule: SettingRule
    field: str = ""

    @property
    def requirement(self) -> str:
        names = [self.field] if self.field else self.flags.split()
        return f"{' and '.join(f'`{name}`' for name in names)} must {self.rule.text}"

    def failing(self, given: Mapping[str, FlagValue], config: Mapping[str, object]) -> list[str]:
        """Return the flags for which a component with these flags and this configuration file fails the check."""
        in_file = _field(config, self.field) if self.field else ()
        return [flag for flag in self.flags.split() if not self.rule.holds(flag_values(given.get(flag)) or in_file)]


def _field(config: object, path: str) -> tuple[str, ...]:
    for key in path.split("."):
        config = config.get(key) if isinstance(config, Mapping) else None
    return () if config is None else tuple(map(str, config if isinstance(config, list) else [config]))


def _items(values: Sequence[str]) -> set[str]:
    return set(flags.items(tuple(values)))


def _includes(item: str) -> SettingRule:
    return SettingRule(f"include {item}", lambda values: item in _items(values))


def _excludes(item: str) -> SettingRule:
    return SettingRule(f"not include {item}", lambda values: item not in _items(values))


def _at_least(least: int) -> SettingRule:
    return SettingRule(f"be at least {least}", lambda v: bool(v) and is_number(v[-1]) and int(v[-1]) >= least)


_SET = SettingRule("be set", lambda v: bool(v and v[-1]))
_UNSET = SettingRule("not be set", lambda v: not (v and v[-1]))
_FALSE = SettingRule("be false", lambda v: bool(v) and v[-1] in FALSE)
_TRUE = SettingRule("be true", lambda v: bool(v) and v[-1] not in FALSE)
_NOT_FALSE = SettingRule("not be false", lambda v: not v or v[-1] not in FALSE)
_NOT_TRUE = SettingRule("not be true", lambda v: not v or v[-1] in FALSE)
_NO_PORT = SettingRule("be 0 or not set", lambda v: not v or v[-1] == "0")
_NOT_ZERO = SettingRule("not be 0", lambda v: not v or seconds(v[-1]) != 0)
_LOOPBACK = SettingRule("be a loopback address", lambda v: bool(v) and v[-1] in flags.LOOPBACKS)
_LOCAL = SettingRule(
    "be a loopback address or not set",
    lambda v: not (v and v[-1]) or bool(re.fullmatch(r"(127\.0\.0\.1|\[::1\])(:\d+)?|::1", v[-1])),
)
_STRONG = {
    *hardening.CIPHER_SUITES,
    *(f"TLS_ECDHE_{key}_WITH_CHACHA20_POLY1305_SHA256" for key in ("ECDSA", "RSA")),
    *("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"),
}
_CIPHERS = SettingRule("list only strong cipher suites", lambda v: bool(_items(v)) and _items(v) <= _STRONG)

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
        name = check.component
        extra = cluster.component(check.component).extra_args
        if (name == "etcd" and cluster.external_etcd) or (name == PROXY and proxy_mode(cluster) == "none"):
            continue
        failing = check.failing(*_settings(name, cluster))
        for flag in failing:
            section = "kubeProxy" if name == PROXY else name
            if flag in extra:
                yield check, f"components.{name}.extraArgs.{flag}"
            elif check.field and (check.id not in _CAUSES or check.field in cluster.kubelet):
                yield check, f"{section}.{check.field}"
            else:
                yield check, _CAUSES.get(check.id, f"components.{name}")
        for number, host in enumerate(hosts if name == "kubelet" and not failing else ()):
            for flag in check.failing(*_settings(name, kubelet.for_host(cluster, host.own_kubelet))):
                own = f"kubeletExtraArgs.{flag}" if flag in host.kubelet_extra_args else f"kubelet.{check.field}"
                yield check, f"hosts[{number}].{own}"


def _settings(name: str, cluster: Cluster) -> tuple[Mapping[str, FlagValue], Mapping[str, object]]:
    """Return the flags and the configuration file that a component gets, as far as the checks read them."""
    settings = cluster.component(name)
    if name == PROXY:
        return settings.extra_args, cluster.kube_proxy
    if name == "kubelet":
        own = {"rotateCertificates": "kubernetes" not in cluster.external_cas}
        return settings.extra_args, kubelet.configuration(cluster, own)
    defaults = flags.default_flags(name, cluster, "NAME", "ADDRESS") | hardening.flags(name, cluster)
    if name == _API and cluster.kubelet_serving_certificates == "verified":
        defaults["kubelet-certificate-authority"] = "set"
    variables = settings.extra_envs if name == "etcd" else {}
    defaults |= {key[5:].lower().replace("_", "-"): value for key, value in variables.items() if key[:5] == "ETCD_"}
    return flags.combine(name, defaults, settings.extra_args), {}


def problems(cluster: Cluster, hosts: Sequence[HostEntry]) -> Iterator[ConfigProblem]:
    """Yield a warning for each part of `profile: cis` that the other settings, which must be valid, turn off."""
    if cluster.profile != "cis":
        return
    for check, path in broken(cluster, hosts):
        message = f"breaks CIS check {check.id} of {check.component}: {check.requirement.replace('`', '')}"
        yield ConfigProblem(path, message, "warning")
    extra = cluster.component(_API).extra_args
    path = f"components.{_API}.extraArgs"
    if "PodSecurity" in flags.items(extra.get("disable-admission-plugins")):
        yield ConfigProblem(
            f"{path}.disable-admission-plugins", "turns off the profile's Pod Security admission", "warning"
        )
    elif "admission-control-config-file" in extra:
        message = "replaces the profile's Pod Security defaults; configure the PodSecurity plugin in this file"
        yield ConfigProblem(f"{path}.admission-control-config-file", message, "warning")
