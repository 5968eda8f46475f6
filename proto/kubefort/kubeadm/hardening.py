"""What `encryptionAtRest`, `profiling` and `profile` add to kubeadm's settings. The operator's own settings come last.

kubefort.config.cis has the checks of the CIS Kubernetes Benchmark that `profile: cis` meets.
"""

from pathlib import Path

from kubefort.model.document import Object
from kubefort.model.settings.cluster import Cluster, Volume
from kubefort.system.paths import KUBERNETES

ENCRYPTION_CONFIG = KUBERNETES / "encryption/config.yaml"
"""Has its own directory, so that the mount shows the new file after an atomic replacement."""

POLICIES = KUBERNETES / "cis"
AUDIT_POLICY = POLICIES / "audit-policy.yaml"
ADMISSION_CONFIG = POLICIES / "admission.yaml"
AUDIT_LOG = Path("/var/log/kubernetes/audit/audit.log")

CIPHER_SUITES = tuple(
    f"TLS_ECDHE_{key}_WITH_{cipher}"
    for cipher in ("AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305")
    for key in ("ECDSA", "RSA")
)
"""The TLS 1.2 suites with forward secrecy and authenticated encryption. Go does not let TLS 1.3 be configured."""

_API_SERVER = "kube-apiserver"
_SERVERS = (_API_SERVER, "kube-controller-manager", "kube-scheduler")


def flags(component: str, cluster: Cluster) -> dict[str, str]:
    """Return the flags to add to a component's defaults."""
    if component not in _SERVERS:
        return {}
    added: dict[str, str] = {}
    if not cluster.profiling or cluster.profile == "cis":
        added["profiling"] = "false"
    if component == _API_SERVER and cluster.encryption_at_rest:
        added["encryption-provider-config"] = str(ENCRYPTION_CONFIG)
    if cluster.profile != "cis":
        return added
    added |= {"tls-cipher-suites": ",".join(CIPHER_SUITES), "tls-min-version": "VersionTLS12"}
    if component == "kube-controller-manager":
        added["terminated-pod-gc-threshold"] = "1000"
    if component == _API_SERVER:
        added |= {
            "admission-control-config-file": str(ADMISSION_CONFIG),
            "audit-log-maxage": "30",
            "audit-log-maxbackup": "10",
            "audit-log-maxsize": "100",
            "audit-log-path": str(AUDIT_LOG),
            "audit-policy-file": str(AUDIT_POLICY),
            "service-account-extend-token-expiration": "false",
        }
    return added


def volumes(component: str, cluster: Cluster) -> list[Volume]:
    """Return the volumes for the files in `flags`. An operator who moves the audit log provides its volume."""
    if component != _API_SERVER:
        return []
    added = []
    if cluster.encryption_at_rest:
        added.append(_directory_volume("encryption", ENCRYPTION_CONFIG.parent, read_only=True))
    if cluster.profile == "cis":
        added.append(_directory_volume("cis-policies", POLICIES, read_only=True))
        audit_log = cluster.component(component).extra_args.get("audit-log-path", str(AUDIT_LOG))
        if audit_log == str(AUDIT_LOG):
            added.append(_directory_volume("cis-audit-log", AUDIT_LOG.parent, read_only=False))
    return added


def _directory_volume(name: str, path: Path, *, read_only: bool) -> Volume:
    return Volume(name, host_path=str(path), mount_path=str(path), read_only=read_only, path_type="DirectoryOrCreate")


def documents(component: str, cluster: Cluster) -> dict[Path, Object]:
    """Return the configuration files that the profile gives a component, by path."""
    if component != _API_SERVER or cluster.profile != "cis":
        return {}
    return {AUDIT_POLICY: _audit_policy(), ADMISSION_CONFIG: _admission_configuration()}


def kubelet_fields(cluster: Cluster) -> Object:
    """Return the KubeletConfiguration fields to add to the defaults."""
    return {"tlsCipherSuites": list(CIPHER_SUITES), "tlsMinVersion": "VersionTLS12"} if cluster.profile == "cis" else {}


def file_mode(cluster: Cluster) -> int:
    """Return the mode of the components' unit files and of the kubelet's configuration."""
    return 0o600 if cluster.profile == "cis" else 0o644


def _admission_configuration() -> Object:
    pod_security = {
        "apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "baseline", "audit": "restricted", "warn": "restricted"},
        "exemptions": {"namespaces": ["kube-system"]},
    }
    return {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": "PodSecurity", "configuration": pod_security}],
    }


def _audit_policy() -> Object:
    """Return the audit policy, in which the first matching rule counts.

    Only RBAC objects are logged with their content, so that no credential gets into the log.
    """
    changes = ["create", "update", "patch", "delete", "deletecollection"]
    components = ["system:apiserver", "system:kube-controller-manager", "system:kube-scheduler"]
    leases = [{"group": "coordination.k8s.io", "resources": ["leases"]}]
    return {
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [
            {"level": "None", "nonResourceURLs": ["/healthz*", "/livez*", "/readyz*", "/version"]},
            {"level": "None", "users": components, "verbs": ["get", "update"], "resources": leases},
            {"level": "None", "userGroups": ["system:nodes"], "verbs": ["get", "update"], "resources": leases},
            {"level": "Request", "verbs": changes, "resources": [{"group": "rbac.authorization.k8s.io"}]},
            {"level": "Metadata"},
        ],
    }
