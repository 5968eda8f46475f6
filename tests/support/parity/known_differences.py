"""The deliberate differences from kubeadm, as (subject, path) → reason. Everything else must be identical."""

from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS

from tests.lab.artifacts import minor

_STARTUP = {
    (
        component,
        f"/container/startupProbe/{field}",
    ): "same total timeout as kubeadm, but probes every second so that the pod is ready sooner"
    for component in CONTROL_PLANE_COMPONENTS
    for field in ("failureThreshold", "initialDelaySeconds", "periodSeconds")
}

_SHUTDOWN = "the API server drains its clients before it exits, instead of being killed after 30 s of open watches"

_VERIFIED = "the cluster CA signs the kubelets' serving certificates, and the API server verifies them"
_KUBELET_DEFAULTS = dict.fromkeys(
    ("shutdownGracePeriod", "shutdownGracePeriodCriticalPods"), "the kubelet stops its pods before the host shuts down"
) | {"podPidsLimit": "one pod cannot take all process IDs of its node"}

_RESTARTED = {
    (component, "/metadata/annotations"): "a changed kubeconfig recreates the pod; kubeadm needs a manual restart"
    for component in ("kube-controller-manager", "kube-scheduler")
}

_COREDNS = "object Deployment coredns"
_PROFILING = "profiles reveal the internals of a process, and taking one slows it down"
_EXTERNAL_IPS = "with externalIPs, the author of any Service could take the traffic of another"
_ENCRYPTED = "Secrets are encrypted in etcd"
_KUBEADM_CONFIG = ("object ConfigMap kubeadm-config", "/data/ClusterConfiguration")
_HARDENED = {
    **{(component, "/container/args/profiling"): _PROFILING for component in CONTROL_PLANE_COMPONENTS[1:]},
    ("kube-apiserver", "/container/args/enable-admission-plugins"): _EXTERNAL_IPS,
    ("kube-apiserver", "/container/args/encryption-provider-config"): _ENCRYPTED,
    ("kube-apiserver", "/container/volumeMounts/encryption"): _ENCRYPTED,
    ("kube-apiserver", "/spec/volumes/encryption"): _ENCRYPTED,
    (_KUBEADM_CONFIG[0], f"{_KUBEADM_CONFIG[1]}/controllerManager"): _PROFILING,
    (_KUBEADM_CONFIG[0], f"{_KUBEADM_CONFIG[1]}/scheduler"): _PROFILING,
}

EVERY_VERSION: dict[tuple[str, str], str] = {
    **_HARDENED,
    **_STARTUP,
    **_RESTARTED,
    ("kube-apiserver", "/container/args/shutdown-delay-duration"): _SHUTDOWN,
    ("kube-apiserver", "/container/args/shutdown-send-retry-after"): _SHUTDOWN,
    ("kube-apiserver", "/container/args/shutdown-watch-termination-grace-period"): _SHUTDOWN,
    **{("kubelet", f"/{field}"): reason for field, reason in _KUBELET_DEFAULTS.items()},
    **{
        ("object ConfigMap kubelet-config", f"/data/kubelet/{field}"): reason
        for field, reason in {"serverTLSBootstrap": _VERIFIED, **_KUBELET_DEFAULTS}.items()
    },
    ("object ClusterRoleBinding kubeadm:cluster-admins", ""): "kubeadm creates it outside its dry run",
    ("kube-controller-manager", "/container/args/allocate-node-cidrs"): (
        "with routed pods the coordinator gives each node its pod CIDR, and the agents route them"
    ),
    ("etcd", "/container/args/initial-cluster-state"): "a member whose data is missing must not found a new cluster",
    ("kubelet flags", "/node-ip"): "uses the address that the host joined with, not the one its name resolves to",
    ("kubelet flags", "/register-with-taints"): "no pod is scheduled on a control-plane host before it is tainted",
    ("kubelet", "/resolvConf"): "a copy of the host's file without the name servers that pods cannot reach",
    ("kubelet", "/systemReserved"): "pods cannot take the memory that the OS, the kubelet and containerd need",
    ("kubelet", "/tlsCertFile"): _VERIFIED,
    ("kubelet", "/tlsPrivateKeyFile"): _VERIFIED,
    ("kube-apiserver", "/container/args/kubelet-certificate-authority"): _VERIFIED,
    ("admin.conf", "/server"): "uses the local API server, so it also works without the virtual IP",
    ("super-admin.conf", "/server"): "as admin.conf",
    ("object DaemonSet kube-proxy", "/spec/template/spec/affinity"): "avoids hosts that run kube-proxy themselves",
    ("object DaemonSet kube-proxy", "/spec/template/metadata/annotations"): "a new endpoint recreates the pods",
    ("object DaemonSet kube-proxy", "/spec/template/spec/containers/0/resources"): "follows endpoints on a busy node",
    (_COREDNS, "/spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution"): (
        "also spreads the pods over racks"
    ),
    (_COREDNS, "/spec/template/spec/tolerations"): "leaves an unreachable node after 30 s instead of 300",
    (_COREDNS, "/spec/template/spec/containers/0/readinessProbe/periodSeconds"): (
        "the first probe fails, so a shorter period makes DNS available 8 s sooner, also after a power failure"
    ),
}

_LATEST = 99

BY_MINOR: dict[tuple[str, str], tuple[int, int, str]] = {
    # (what, path): first minor version, last minor version, reason
    ("kubelet.conf", "/server"): (29, 32, "a control-plane kubelet uses its local API server, as with kubeadm 1.33"),
    ("object ClusterRoleBinding kubeadm:apiserver-kubelet-client", ""): (
        29,
        34,
        "harmless, and needed after an upgrade",
    ),
    # The comparison stops at the first key that kubeadm's own section lacks.
    **{
        (_KUBEADM_CONFIG[0], f"{_KUBEADM_CONFIG[1]}/apiServer{path}"): (first, last, "kubeadm must keep these flags")
        for path, first, last in (
            ("/extraArgs/encryption-provider-config", 29, 29),
            ("/extraArgs/enable-admission-plugins", 29, 29),
            ("/extraArgs/profiling", 29, 29),
            ("/extraArgs", 30, 30),
            ("/extraVolumes", 29, 30),
            ("", 31, _LATEST),
        )
    },
    ("object ConfigMap kubeadm-config", "/data/ClusterConfiguration/encryptionAlgorithm"): (
        31,
        _LATEST,
        "ECDSA P-256 keys are generated much faster than RSA-2048 keys",
    ),
}


def expected(version: str, what: str) -> set[str]:
    """Return the paths at which `what` must differ from kubeadm of this version."""
    ranged = (key for key, (first, last, _) in BY_MINOR.items() if first <= minor(version) <= last)
    return {path for name, path in (*EVERY_VERSION, *ranged) if name == what}
