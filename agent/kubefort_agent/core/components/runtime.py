"""The container runtime and the pod network of one host: the configurations of containerd, crictl and CNI."""

from kubefort.kubeadm.kubelet import chosen

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.host_files import mirror_logins
from kubefort_agent.core.components.kubelet import runtime_endpoint
from kubefort_agent.core.resources import policy_wait
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.containerd_config import ContainerdConfig, CrictlConfig
from kubefort_agent.core.resources.containerd_merge import CNI_PLUGINS, ContainerdRequirements
from kubefort_agent.core.resources.plugin_links import PluginLinks
from kubefort_agent.core.resources.pod_attachments import HostPorts, PodBridge
from kubefort_agent.core.resources.pod_mtu import CniConfig, PodMtu
from kubefort_agent.core.resources.unit import Unit


def cgroup_driver(context: Context) -> str:
    """Return the cgroup driver that kubelet uses, which the operator may have chosen."""
    return str(chosen(context.spec.cluster).get("cgroupDriver") or context.facts.cgroup_driver)


def containerd_needs(context: Context, sandbox_image: str | None = None) -> ContainerdRequirements:
    """Return what the host needs from containerd. The default sandbox image is the bundle's pause image."""
    facts = context.facts
    network = context.spec.cluster.pod_network
    return ContainerdRequirements(
        sandbox_image=sandbox_image or context.image("pause"),
        systemd_cgroup=cgroup_driver(context) == "systemd",
        cni_bin_dir=facts.cni_bin_dir if network == "routed" else CNI_PLUGINS,
        own_network=network != "external",
        oom_restricted=facts.oom_restricted,
        selinux=facts.selinux,
        mirror_logins=mirror_logins(context.spec.cluster),
    )


def runtime(context: Context) -> tuple[Resource, ...]:
    """Return the resources that configure containerd for kubelet and run it."""
    facts = context.facts
    cluster = context.spec.cluster
    restart_on = context.restarted("containerd")
    if cluster.proxy:
        restart_on = ("proxy", *restart_on)  # without any value, the proxy's new drop-in would cause no restart
    resources: list[Resource] = []
    if cluster.pod_network != "routed":
        resources.append(PluginLinks(facts.cni_bin_dir))
    resources += [
        ContainerdConfig(containerd_needs(context), facts.containerd_socket, facts.containerd_certs_dir),
        Unit("containerd.service", content="", restart_on=restart_on),
        CrictlConfig(runtime_endpoint(context)),
    ]
    return tuple(resources)


def pod_network(context: Context) -> tuple[Resource, ...]:
    """Return the CNI configuration for a routed pod network."""
    cluster = context.spec.cluster
    node = context.spec.node
    if cluster.pod_network != "routed" or not node.pod_cidrs:
        return ()
    if cluster.network_policies == "enforced":
        config = CniConfig(node.pod_cidrs, node.address, cluster.pod_mtu, waits_for_policies=True)
        return (policy_wait.plugin(context.facts.cni_bin_dir), config)
    return (CniConfig(node.pod_cidrs, node.address, cluster.pod_mtu),)


def pod_attachments(context: Context) -> tuple[Resource, ...]:
    """Return what keeps the running pods in a routed pod network."""
    routed = context.spec.cluster.pod_network == "routed"
    return (PodBridge(), HostPorts(context.facts.cni_bin_dir), PodMtu()) if routed else ()
