"""What the load balancers have in common as components: settings in a file that they read again when told to."""

from __future__ import annotations

from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import BALANCER_IMAGES, BALANCERS
from kubefort.model.spec import Balancer, BalancerKind
from kubefort.system.paths import PKI

from kubefort_agent.components.component import Component, Context, HttpCheck, Mount
from kubefort_agent.resources import LiveFile

STATUS_PORT = 8404
"""On loopback: health and statistics."""


def balancer(
    name: BalancerKind, context: Context, settings: LiveFile, words: tuple[str, ...], stop_signal: str
) -> Component:
    """The component. As a unit it is the program of the host's own package, otherwise the bundle's image."""
    directory, ca = str(settings.path.parent), str(PKI / "ca.crt")
    packaged = context.spec.cluster.component(name).run_mode == "systemd"
    return Component(
        name=name,
        title=f"{name}, before the Kubernetes API servers",
        image="" if packaged else _image(name, context),
        args=(),
        subcommand=words,
        port=STATUS_PORT,
        liveness=HttpCheck("/healthz", scheme="HTTP"),
        mounts=(Mount("config", directory, directory), Mount("ca", ca, ca, kind="")),
        requests=(("cpu", "25m"),),
        other_ports=(balancer_spec(context).port,),
        binary=f"/usr/sbin/{name}",
        stop_signal=stop_signal,
        privileged=False,
        settings=(settings,),
        replaces_unit=tuple(other for other in BALANCERS if other != name),
    )


def balancer_spec(context: Context) -> Balancer:
    """What the host's balancer shall do. Raises InvalidInput where it shall have none."""
    if context.spec.balancer is None:
        raise InvalidInput(f"the spec of {context.spec.node.name} says nothing about a load balancer")
    return context.spec.balancer


def address(balancer: Balancer) -> str:
    """What it listens on: everything, but IPv6 only in a cluster that has it, for a host without it refuses that."""
    return balancer.address or ("::" if any(":" in server for server in balancer.servers) else "0.0.0.0")  # noqa: S104


def _image(name: BalancerKind, context: Context) -> str:
    if not any(each.kind == "image" and each.name == name for each in context.spec.artifacts):
        version = context.spec.cluster.kubernetes_version
        raise InvalidInput(
            f"the bundle of {version} has no image {name}",
            f"make it again: `kfctl bundle create {version} --image {BALANCER_IMAGES[name]}`",
        )
    return context.image(name)
