"""etcd, one member per control-plane host (cmd/kubeadm/app/phases/etcd/local.go)."""

from kubefort.errors import InvalidInput
from kubefort.kubeadm.addresses import host_port
from kubefort.kubeadm.flags import CLIENT_PORT, PEER_PORT, default_flags, health_listener
from kubefort.kubeadm.names import REQUESTS
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.settings.cluster import arguments
from kubefort.model.versions import etcd_rules
from kubefort.system.paths import ETCD_DATA, PKI

from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount
from kubefort_agent.core.resources.etcd_founding import EtcdFounding

_FOUNDING_FLAGS = (
    "name",
    "advertise-client-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-token",
)


def peer_url(node: Node) -> str:
    """Return the URL at which other members reach the node's etcd member."""
    return f"https://{host_port(node.address, PEER_PORT)}"


def component(context: Context) -> Component:
    """Build the host's etcd member."""
    spec = context.spec
    rules = etcd_rules(context.rules, context.image("etcd"))
    node = spec.node
    pki = PKI / "etcd"
    host, port = health_listener("etcd", spec.cluster, node.address)
    client_url = f"https://{host_port(node.address, CLIENT_PORT)}"
    flags = {
        **default_flags("etcd", spec.cluster, node.name, node.address),
        **_membership(context),
        **dict(rules.etcd_flags),
    }

    def check(path: str) -> HttpCheck:
        return HttpCheck(path, host, "HTTP")

    return Component(
        name="etcd",
        title="etcd key-value store",
        image=context.image("etcd"),
        args=arguments(flags),
        port=port,
        liveness=check(rules.etcd_liveness_path),
        startup=check(rules.etcd_startup_path),
        readiness=check(rules.etcd_readiness_path) if rules.etcd_readiness_path else None,
        mounts=(
            Mount("etcd-data", str(ETCD_DATA), str(ETCD_DATA), read_only=False),
            Mount("etcd-certs", str(pki), str(pki), read_only=False),
        ),
        requests=tuple(REQUESTS["etcd"].items()),
        other_ports=(CLIENT_PORT, PEER_PORT),
        data=f"--data-dir={ETCD_DATA}",
        annotations=(("kubeadm.kubernetes.io/etcd.advertise-client-urls", client_url),),
    )


def founding(etcd: Component, spec: NodeSpec) -> EtcdFounding:
    """Return the resource that creates the member's first data if it founds a cluster.

    A host reaches the stage "node" only after the cluster was founded, so even an agent that has lost its own state
    does not found it again. A restored member has a token, and gets its data from a snapshot.
    """
    is_founder = spec.etcd is not None and spec.etcd.initial_cluster_state == "new" and not spec.etcd.token
    flags = tuple(f"--{flag}={value}" for flag, value in etcd.args if flag in _FOUNDING_FLAGS)
    return EtcdFounding(etcd.image, flags, founded=not is_founder or spec.reaches("node"))


def _membership(context: Context) -> dict[str, str]:
    membership = context.spec.etcd
    if membership is None:
        raise InvalidInput(f"the spec of {context.spec.node.name} has no etcd member settings")
    members = ",".join(f"{name}={url}" for name, url in membership.initial_cluster)
    return {"initial-cluster": members, "initial-cluster-state": "existing"}  # also for a founder: see EtcdFounding
