"""kube-scheduler (cmd/kubeadm/app/phases/controlplane/manifests.go, getSchedulerCommand)."""

from pathlib import Path

from kubefort.kubeadm.flags import KUBECONFIGS, default_flags, health_listener
from kubefort.kubeadm.names import REQUESTS
from kubefort.model.settings.cluster import arguments

from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount

KUBECONFIG = KUBECONFIGS["kube-scheduler"]


def component(context: Context) -> Component:
    """Build the host's scheduler."""
    cluster = context.spec.cluster
    node = context.spec.node
    rules = context.rules
    flags = default_flags("kube-scheduler", cluster, node.name, node.address)
    host, port = health_listener("kube-scheduler", cluster, node.address)
    return Component(
        name="kube-scheduler",
        title="Kubernetes scheduler",
        image=context.image("kube-scheduler"),
        args=arguments(flags),
        port=port,
        liveness=HttpCheck(rules.scheduler_liveness_path, host),
        readiness=HttpCheck(rules.scheduler_readiness_path, host) if rules.scheduler_readiness_path else None,
        mounts=(Mount("kubeconfig", KUBECONFIG, KUBECONFIG, kind="FileOrCreate"),),
        requests=tuple(REQUESTS["kube-scheduler"].items()),
        read_at_start=(Path(KUBECONFIG),),
    )
