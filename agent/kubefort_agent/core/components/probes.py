"""The health probes of a host's components."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.kubeadm.addresses import host_port, local_api
from kubefort.kubeadm.flags import health_listener
from kubefort.kubeadm.kubelet import healthz_url
from kubefort.kubeadm.names import PORTS, PROXY
from kubefort.kubeadm.proxy import proxy_healthz_url
from kubefort.kubeadm.run_modes import runs_proxy
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system.paths import PKI

from kubefort_agent.core.components.balancer import STATUS_PORT


@dataclass(frozen=True)
class Probe:
    """An HTTP GET that returns 200 if the component is healthy.

    Attributes:
        ca: The CA file that verifies the server's certificate; None skips verification (the host's own only).
    """

    component: str
    url: str
    ca: Path | None = None


def health_address(component: str, spec: NodeSpec) -> str:
    """Return the host:port at which the agent checks a control-plane component."""
    listener = health_listener(component, spec.running.cluster, spec.node.address)
    return host_port(listener.local(spec.node.address), listener.port)


def probes(spec: NodeSpec) -> tuple[Probe, ...]:
    """Return the probes of all components that should run at the spec's stage."""
    due_probes: list[Probe] = []
    # A control-plane host starts its kubelet and its load balancer at earlier stages than a worker.
    if spec.reaches("etcd" if spec.is_control_plane else "node"):
        due_probes.append(Probe("kubelet", healthz_url(spec.cluster)))
    if spec.reaches("node") and runs_proxy(spec):
        due_probes.append(Probe(PROXY, proxy_healthz_url(spec.cluster)))
    if spec.balancer is not None and spec.reaches("control-plane" if spec.is_control_plane else "node"):
        due_probes.append(Probe(spec.balancer.kind, f"http://127.0.0.1:{STATUS_PORT}/healthz"))
    if not spec.is_control_plane:
        return tuple(due_probes)
    if spec.reaches("etcd") and spec.etcd is not None:
        due_probes.append(Probe("etcd", f"http://{health_address('etcd', spec)}/health"))
    if spec.serves_api:
        due_probes.append(Probe("kube-apiserver", f"{local_api(spec.node)}/readyz", ca=PKI / "ca.crt"))
        controllers = [name for name in PORTS if name not in ("etcd", "kube-apiserver")]
        due_probes += [Probe(name, f"https://{health_address(name, spec)}/healthz") for name in controllers]
    return tuple(due_probes)
