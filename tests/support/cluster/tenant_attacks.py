"""More attacks of a tenant, written without knowing the defenses. See `Attack` in tenant_watch.py."""

import ipaddress
import secrets
import uuid
from typing import Any

from tests.support.cluster import services
from tests.support.cluster import tenant_cases as cases
from tests.support.cluster.tenant import NEIGHBOR, Image, Tenant, item, tar
from tests.support.cluster.tenant_cases import balancer, event
from tests.support.cluster.tenant_watch import Attack, Harm

REQUEST = "kubefort.io/load-balancer-ips"
SWELLING = "<" * 250_000
"""Fits into an annotation, and is six times as long in the API server's JSON."""


def _leak_an_address(tenant: Tenant) -> Harm:
    """Leave a lease as a power cut does. The agent must still release it."""
    subnet = ipaddress.ip_network(tenant.operator.get("node", tenant.node.name)["spec"]["podCIDR"])
    leases = (f"/var/lib/cni/networks/kubefort/{subnet[-n]}" for n in range(2, 100))
    path = next(each for each in leases if not tenant.node.exists(each))
    tenant.plant(path, f"{secrets.token_hex(32)}\r\neth0")
    return lambda _: "a leaked pod address is not released" if tenant.node.exists(path) else ""


def _replicas(tenant: Tenant, name: str, owner: str) -> list[Any]:
    """Return two pods whose owner has an unknown API group, so that the garbage collector leaves them."""
    reference = {"apiVersion": "tenant.invalid/v1", "kind": "StatefulSet", "name": owner, "controller": True}
    metadata = {"ownerReferences": [reference | {"uid": str(uuid.uuid4())}]}
    return [tenant.pod(f"{name}-{n}", metadata=metadata) for n in range(2)]


def plugin_environment(tenant: Tenant) -> Harm:
    """Look like a CNI plugin that never finishes."""
    tenant.start(tenant.pod("plugin", env=[{"name": "CNI_COMMAND", "value": "ADD"}]))
    tenant.expect("plugin", "grep -q CNI_COMMAND=ADD /proc/1/environ")
    return _leak_an_address(tenant)


def volume_named_netns(tenant: Tenant) -> Harm:
    """Have a mount that looks like a network namespace."""
    mounts = [{"name": "netns", "mountPath": "/x", "subPath": "x"}]
    tenant.start(tenant.pod("netns", spec={"volumes": [{"name": "netns", "emptyDir": {}}]}, volumeMounts=mounts))
    tenant.node.run("grep", "-q", "volume-subpaths/netns/", "/proc/1/mounts")
    return _leak_an_address(tenant)


def component_names(tenant: Tenant) -> None:
    """Have CoreDNS's label, and stopped processes with the names of components, or with a name that is not text."""
    script = r"""cd /tmp
    for name in kubelet containerd kube-proxy etcd "$(printf '\377) Z (\n1')"; do
        printf '#!/bin/sh\nkill -STOP $$$$' >"$name"; chmod +x "$name"; "./$name" --config=/dev/zero &
    done"""  # Kubernetes turns $$ into $
    tenant.start(tenant.pod("coredns", script, {"labels": {"k8s-app": "kube-dns", "tier": "control-plane"}}))
    tenant.expect("coredns", "test $(grep -l stopped /proc/[0-9]*/status | wc -l) = 5")


def replaced_directory(tenant: Tenant) -> None:
    """Bring a valid layer in which a file replaces a directory, so that an earlier entry is not on the disk."""
    tenant.crash("replaced-directory", image := Image(), image.manifest(tar([("a/b", b"x"), ("a", b"y")])))


def two_layer_lists(tenant: Tenant) -> Harm:
    """Go ignores the case of JSON keys and takes the last. Any other reader gets a digest that leads to a host file."""
    tenant.plant(path := "/var/lib/owners-file", "precious")
    image = Image()
    layer = image.blob("layer.v1.tar", tar([("two-lists", b"x")]))
    decoy = layer | {"digest": f"sha256:../../../../../..{path}"}
    top = image.document("manifest", config=image.config(layer["digest"]), layers=[decoy], Layers=[layer])
    tenant.crash("two-layer-lists", image, top)
    return lambda _: "" if tenant.node.exists(path) else "a file of the host is gone"


def deep_image(tenant: Tenant) -> None:
    """Nest directories deeper than Python recurses."""
    tenant.crash("deep-image", image := Image(), image.manifest(tar([("d/" * 1100 + "file", b"x")])))


def odd_image_config(tenant: Tenant) -> None:
    """Bring JSON that Go accepts and Python does not."""
    more = f'"deep": {"[" * 9000}{"]" * 9000}, "long": {"9" * 100_000}, "author": "\\ud800",'
    tenant.crash("odd-image-config", image := Image(), image.manifest(tar([("odd", b"x")]), more=more))


def fake_policy_enforcer(tenant: Tenant) -> Harm:
    """Name a container after Calico, to hide that nothing enforces the neighbor's NetworkPolicy."""
    labels, spec = {"app": "fake"}, tenant.pod("", name="calico-node")["spec"]
    del spec["activeDeadlineSeconds"]
    wanted = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
    tenant.create(item("DaemonSet", "fake", api="apps/v1", spec=wanted))
    tenant.kubectl("wait", "daemonset/fake", "--for=jsonpath={.status.numberReady}=1", "--timeout=90s")
    tenant.create_as_admin(item("NetworkPolicy", "deny", api="networking.k8s.io/v1", spec={"podSelector": {}}))
    return lambda said: "" if "NetworkPolicyNotEnforced" in said else "doctor takes the neighbor's policy as enforced"


def crowded_findings(tenant: Tenant) -> Harm:
    """Have so many faulty Services that the report leaves out the neighbor's."""
    tenant.create(*(balancer(f"faulty-{n}", {REQUEST: "nonsense"}) for n in range(120)))
    tenant.create_as_admin(balancer("typo", {REQUEST: "10.0.0"}))
    return lambda said: "" if f"{NEIGHBOR}/typo" in said else "doctor leaves out the neighbor's faulty Service"


def claimed_address(tenant: Tenant) -> Harm:
    """Request the addresses of a host and of another namespace's Service."""
    wanted = (services.address_of(tenant.operator), tenant.operator.first.address)
    tenant.create(*(balancer(f"claim-{n}", {REQUEST: each}, 81) for n, each in enumerate(wanted)))
    return lambda _: "the tenant got the address" if "ingress" in str(tenant.get("svc", "claim-0", "claim-1")) else ""


def huge_services(tenant: Tenant) -> None:
    """Send lines of 1.5 MB through the watch of Services."""
    tenant.create(
        *(
            item("Service", f"huge-{n}", {"annotations": {"a": SWELLING}}, spec={"ports": [{"port": 80}]})
            for n in range(20)
        )
    )


def huge_events(tenant: Tenant) -> None:
    """Make one page of warnings 90 MB long. Each says that the control-plane host cannot start pods."""
    node = tenant.operator.first.name
    tenant.create(*(event(f"huge-{n}", "FailedCreatePodSandBox", node, SWELLING) for n in range(60)))


def huge_owner_names(tenant: Tenant) -> None:
    """Kubernetes does not limit the name of an owner, and a finding quotes it."""
    tenant.start(*(pod for name in "abc" for pod in _replicas(tenant, f"owned-{name}", name * 1_000_000)))


def terminal_escapes(tenant: Tenant) -> Harm:
    """Clear the operator's screen, and add a line of advice, through the name of an owner."""
    tenant.start(*_replicas(tenant, "escapes", "\x1b]0;owned\x07\x1b[2J\nRun: evil"))

    def harm(_: str) -> str:
        text = tenant.operator.first.run("kfctl", "doctor", check=False, timeout=120)
        is_raw = "\x1b]0;" in text or any(line.strip().startswith("Run: evil") for line in text.splitlines())
        return "doctor prints the tenant's control characters" if is_raw else ""

    return harm


WINDOWS: tuple[tuple[Attack, ...], ...] = (
    (cases.odd_subpath, cases.made_up_token, cases.forged_eviction, cases.foreign_diff_ids, cases.zeros_in_zstd),
    (plugin_environment, component_names, replaced_directory, fake_policy_enforcer, crowded_findings, terminal_escapes),
    (volume_named_netns, two_layer_lists, deep_image, odd_image_config, claimed_address, huge_services),
    (huge_events, huge_owner_names, cases.nested_indexes),
    (cases.huge_arguments, cases.many_processes),
    (cases.shared_address,),
)
"""The attacks that run together. No two in a window look for the same harm of their own."""
