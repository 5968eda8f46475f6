"""The component description shared by the load balancers, which reload a configuration file on a signal."""

from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import BALANCER_IMAGES, BALANCERS
from kubefort.kubeadm.ports import BALANCER_STATUS_PORT
from kubefort.model.bounds import require_address
from kubefort.model.hosts.spec import Balancer, BalancerKind
from kubefort.system.paths import PKI

from kubefort_agent.core.components.component import Component, Context, HttpCheck, Mount
from kubefort_agent.core.resources.live_file import LiveFile

STATUS_PORT = BALANCER_STATUS_PORT
"""Loopback port for health checks and statistics."""


def balancer(
    name: BalancerKind, context: Context, settings: LiveFile, *, subcommand: tuple[str, ...], stop_signal: str
) -> Component:
    """Build the component. Run mode systemd uses the host package's binary; the others use the bundle's image."""
    directory = str(settings.path.parent)
    ca = str(PKI / "ca.crt")
    uses_host_package = context.spec.cluster.component(name).run_mode == "systemd"
    return Component(
        name=name,
        title=f"{name} load balancer for the Kubernetes API servers",
        image="" if uses_host_package else _image(name, context),
        args=(),
        subcommand=subcommand,
        port=STATUS_PORT,
        liveness=HttpCheck("/healthz", scheme="HTTP"),
        mounts=(Mount("config", directory, directory), Mount("ca", ca, ca, kind="")),
        requests=(("cpu", "25m"),),
        other_ports=(balancer_spec(context).port,),
        binary=f"/usr/sbin/{name}",
        stop_signal=stop_signal,
        privileged=False,
        settings=(settings,),
        alternatives=tuple(kind for kind in BALANCERS if kind != name),
    )


def balancer_spec(context: Context) -> Balancer:
    """Return the host's load balancer settings. Raises InvalidInput if the spec has none."""
    if context.spec.balancer is None:
        raise InvalidInput(f"the spec of {context.spec.node.name} has no load balancer settings")
    return context.spec.balancer


def servers(balancer: Balancer) -> tuple[str, ...]:
    """Return the addresses of the API servers. Raises InvalidInput for other text, which could add directives."""
    return tuple(require_address(server, "the address of an API server") for server in balancer.servers)


def address(balancer: Balancer) -> str:
    """Return the listen address. The default includes IPv6 only in IPv6 clusters: other hosts may reject it."""
    is_ipv6_cluster = any(":" in server for server in balancer.servers)
    default = "::" if is_ipv6_cluster else "0.0.0.0"  # noqa: S104
    return require_address(balancer.address or default, "the address of the load balancer")


def _image(name: BalancerKind, context: Context) -> str:
    if not any(artifact.kind == "image" and artifact.name == name for artifact in context.spec.artifacts):
        version = context.spec.cluster.kubernetes_version
        raise InvalidInput(
            f"the bundle of {version} has no image {name}",
            f"recreate the bundle: run `kfctl bundle create {version} --image {BALANCER_IMAGES[name]}`",
        )
    return context.image(name)
