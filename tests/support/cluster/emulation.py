"""Settings with which a single control-plane host starts on an emulated CPU."""

# On an emulated CPU, a short lease expires while the control plane starts, and a long one delays a restarted
# controller manager by its whole duration. A single control-plane host needs no leader election.
NO_ELECTION = {"extraArgs": {"leader-elect": "false"}}


def slow_probes(component: str, **more: object) -> dict[str, object]:
    """Return settings with which kubelet does not kill a component that an emulated CPU makes slow."""
    probe = {"failureThreshold": 100, "timeoutSeconds": 60, "periodSeconds": 30}
    container = {"name": component, "livenessProbe": probe, "startupProbe": probe, **more}
    return {"patch": {"spec": {"containers": [container]}}}


def components() -> dict[str, object]:
    """Return `components` of cluster.yaml."""
    return {
        "etcd": slow_probes("etcd"),
        # The API server exits if its post-start hooks are slow. After a boot, it competes with every other pod.
        "kube-apiserver": slow_probes("kube-apiserver", resources={"requests": {"cpu": "800m"}}),
        "kube-controller-manager": NO_ELECTION | slow_probes("kube-controller-manager"),
        "kube-scheduler": NO_ELECTION | slow_probes("kube-scheduler"),
    }
