"""The operations that a changed cluster.yaml causes on a running cluster."""

import json
from typing import Any

import msgspec
import pytest
from kubefort.config import loader
from kubefort.errors import InvalidInput
from kubefort.model.hosts.status import Facts
from kubefort.model.operations.operation import (
    ConfigureArguments,
    ConvertArguments,
    LoadBalancerArguments,
    NodeChange,
    SetAddressArguments,
    StoreArguments,
)
from kubefort.model.settings.cluster import Cluster, ComponentSettings, LoadBalancer, Role, Taint, VirtualIP
from kubefort_coordinator.core.state.records.documents import HostRecord
from kubefort_coordinator.lifecycle.apply.diff import changes
from kubefort_coordinator.lifecycle.apply.differences import Changes

AUDIT = ComponentSettings(extra_args={"audit-log-maxage": "30"})
CLUSTER = Cluster(
    "v1.36.2",
    endpoint="10.0.0.100:6443",
    vip=VirtualIP("10.0.0.100"),
    cert_sans=("old.example",),
    components={"kube-apiserver": AUDIT, "etcd": ComponentSettings("static-pod", {"quota-backend-bytes": "1"})},
)


def host(name: str, number: int, **changes: Any) -> HostRecord:
    role: Role = "worker" if name.startswith("w") else "control-plane"
    facts = Facts(name, "m", f"10.0.0.{number}")
    return HostRecord(name, role, facts.address, facts, number, "node", joined=True, **changes)


W1 = host("w1", 4, labels={"disk": "ssd"}, taints=(Taint("dedicated", "NoSchedule"),))
HOSTS = (host("cp1", 1), host("cp2", 2), host("cp3", 3), W1)
PLANES = ("cp1", "cp2", "cp3")


def content(**settings: Any) -> bytes:
    return json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}).encode()


def found(cluster: Cluster = CLUSTER, members: tuple[HostRecord, ...] = HOSTS, /, **settings: Any) -> Changes:
    file, written, _, _ = loader.resolve(content(**settings), "cluster.yaml", loader.Running(cluster))
    return changes(cluster, members, file, written)


def entry(name: str, **more: Any) -> dict[str, Any]:
    return {"name": name, "role": "worker" if name.startswith("w") else "control-plane", **more}


def components(**settings: Any) -> dict[str, Any]:
    return {"components": {name.replace("_", "-"): each for name, each in settings.items()}}


def configured(**arguments: Any) -> tuple[str, ConfigureArguments]:
    return "configure", ConfigureArguments(**arguments)


EVERYTHING = msgspec.to_builtins(CLUSTER) | {"hosts": [entry("cp1", address="10.0.0.1"), entry("w1")]}


@pytest.mark.parametrize(
    "settings", [{}, EVERYTHING, {"kubernetesVersion": "", "endpoint": ""}, {"hosts": [entry("cp2")]}]
)
def test_unchanged_or_omitted_settings_change_nothing(settings: dict[str, Any]) -> None:
    assert found(**settings) == Changes()


@pytest.mark.parametrize(
    ("settings", "operations"),
    [
        (
            components(kube_apiserver={"extraArgs": {"v": "4"}}),
            [configured(components={"kube-apiserver": ComponentSettings(extra_args={**AUDIT.extra_args, "v": "4"})})],
        ),
        (
            components(kube_apiserver={"patch": {"spec": {}}}),  # extraArgs is omitted, so it is kept
            [configured(components={"kube-apiserver": msgspec.structs.replace(AUDIT, patch={"spec": {}})})],
        ),
        (
            components(etcd={"runMode": "systemd"}, kube_scheduler={"runMode": "systemd"}),
            [("convert", ConvertArguments(("etcd", "kube-scheduler"), "systemd", hosts=PLANES, cluster_wide=True))],
        ),
        (
            components(kube_proxy={"runMode": "docker"}),
            [("convert", ConvertArguments(("kube-proxy",), "docker", hosts=(*PLANES, "w1"), cluster_wide=True))],
        ),
        (
            components(etcd={"runMode": "systemd"}) | {"hosts": [entry("cp2", runModes={"etcd": "docker"})]},
            [
                ("convert", ConvertArguments(("etcd",), "systemd", hosts=("cp1", "cp3"))),
                ("convert", ConvertArguments(("etcd",), "docker", hosts=("cp2",))),
                configured(run_modes={"etcd": "systemd"}),
            ],
        ),
        (
            {"hosts": [entry("cp3", runModes={"etcd": "docker"})]},
            [("convert", ConvertArguments(("etcd",), "docker", hosts=("cp3",)))],
        ),
        (
            {"hosts": [entry("cp1"), entry("w1", labels={"disk": "hdd"})]},
            [configured(nodes={"w1": NodeChange({"disk": "hdd"})})],
        ),
        (
            {"hosts": [entry("cp1"), entry("w1", taints=[])]},
            [configured(nodes={"w1": NodeChange(untaint=("dedicated:NoSchedule",))})],
        ),
        ({"hosts": [entry("w1", labels={})]}, [configured(nodes={"w1": NodeChange({"disk": None})})]),
        ({"store": "etcd"}, [("store", StoreArguments("etcd"))]),
        ({"certSans": ["api.example"]}, [configured(cert_sans=("api.example",), removed_sans=("old.example",))]),
        ({"loadBalancer": "haproxy"}, [("load-balancer", LoadBalancerArguments("haproxy", "none"))]),
        (
            {"loadBalancer": "external", "endpoint": "lb.example:443"},
            [("load-balancer", LoadBalancerArguments("external", "none", "lb.example:443"))],
        ),
        (
            {"loadBalancer": "local", **components(haproxy={"runMode": "systemd"})},
            [("load-balancer", LoadBalancerArguments("local", "none", "", "systemd"))],
        ),
    ],
)
def test_each_difference_is_an_operation(settings: dict[str, Any], operations: list[object]) -> None:
    changed = found(**settings)
    assert changed.operations == operations
    assert changed.differences


@pytest.mark.parametrize(
    ("vip", "endpoint", "kind", "settings", "after"),
    [
        ("", "10.0.0.2:6443", "none", {"vip": {"address": "10.0.0.9"}}, "10.0.0.9:6443"),
        ("", "10.0.0.2:6443", "none", {"vip": {"address": "10.0.0.9"}, "loadBalancer": "nginx"}, "10.0.0.9:8443"),
        ("", "10.0.0.2:6443", "none", {"vip": {"address": "10.0.0.9"}, "endpoint": "10.0.0.2:6443"}, ""),
        ("", "10.0.0.2:6443", "none", {"endpoint": ""}, ""),
        ("", "api.example:6443", "none", {"vip": {"address": "10.0.0.9"}}, ""),
        ("", "api.example:443", "none", {"endpoint": ""}, "10.0.0.1:6443"),
        ("", "10.0.0.1:443", "external", {"vip": {"address": "10.0.0.9"}}, ""),
        ("10.0.0.8", "10.0.0.8:8443", "haproxy", {"vip": {"address": "10.0.0.9"}}, "10.0.0.9:8443"),
        ("10.0.0.8", "10.0.0.8:6443", "local", {"vip": None}, "10.0.0.1:6443"),
        ("10.0.0.8", "10.0.0.8:6443", "none", {"vip": {"address": "10.0.0.8", "vrid": 9}}, ""),
        ("10.0.0.8", "10.0.0.1:6443", "none", {"endpoint": ""}, "10.0.0.8:6443"),
        ("fd00::8", "[fd00::8]:6443", "none", {"vip": {"address": "fd00::9"}}, "[fd00::9]:6443"),
    ],
)
def test_the_endpoint_follows_the_virtual_ip_unless_the_operator_chose_it(
    vip: str, endpoint: str, kind: LoadBalancer, settings: dict[str, Any], after: str
) -> None:
    cluster = Cluster("v1.36.2", endpoint=endpoint, vip=VirtualIP(vip) if vip else None, load_balancer=kind)
    lines = [each for each in found(cluster, **settings).differences if each.startswith("endpoint")]
    assert lines == ([f"endpoint: {endpoint} -> {after}"] if after else [])


def test_validation_uses_the_current_values_of_omitted_settings() -> None:
    custom = msgspec.structs.replace(CLUSTER, pod_subnets=("172.16.0.0/16",))
    plane = msgspec.structs.replace(HOSTS[0], address="10.244.0.1")  # inside the default podSubnets
    hosts = [entry("cp1", address="10.244.0.1")]
    assert found(custom, (plane,), hosts=hosts) == Changes()
    with pytest.raises(InvalidInput, match=r"10\.244\.0\.1 is inside podSubnets"):
        loader.parse(content(hosts=hosts), "cluster.yaml")


def test_previous_file_reverts_an_interrupted_change() -> None:
    interrupted = msgspec.structs.replace(HOSTS[0], settings={"kube-apiserver": ComponentSettings()})
    changed = found(CLUSTER, (interrupted, *HOSTS[1:]), **components(kube_apiserver={"extraArgs": AUDIT.extra_args}))
    assert changed.operations == [("configure", ConfigureArguments({"kube-apiserver": AUDIT}))]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (
            {"podSubnets": ["10.9.0.0/16"]},
            'podSubnets from ["10.244.0.0/16"] to ["10.9.0.0/16"]',
        ),
        ({"keyAlgorithm": "RSA-2048"}, "keyAlgorithm from ECDSA-P256 to RSA-2048"),
        ({"hosts": [entry("cp1"), entry("w9")]}, "`kfctl token create --role worker`"),
        ({"hosts": [entry("cp1"), {"name": "w1", "role": "control-plane"}]}, "`kfctl node remove w1`"),
    ],
)
def test_changing_an_immutable_setting_is_refused(settings: dict[str, Any], words: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        found(**settings, **components(kube_apiserver={"extraArgs": {}}))
    assert words in caught.value.message
    assert "nothing was changed" in caught.value.hint


def test_values_of_environment_variables_are_not_shown() -> None:
    patch = {"spec": {"containers": [{"name": "etcd", "env": [{"name": "SECOND", "value": "hunter2"}]}]}}
    shown = " ".join(found(**components(etcd={"extraEnvs": {"FIRST": "hunter2"}, "patch": patch})).differences)
    assert ("FIRST" in shown, "SECOND" in shown, "hunter2" in shown) == (True, True, False)


def test_a_difference_inside_a_setting_shows_the_default_that_it_replaces() -> None:
    changed = found(etcdSnapshots={"retention": 2})
    assert changed.differences == ["etcdSnapshots.retention: 12 -> 2"]
    assert changed.operations == [configured(fields={"etcd_snapshots": {"retention": 2}})]


def test_only_addresses_that_differ_are_changed() -> None:
    result = found(hosts=[entry("cp1", address="10.0.0.1"), entry("cp2", address="10.0.0.9"), entry("cp3")])
    assert result.operations == [("set-address", SetAddressArguments({"cp2": "10.0.0.9"}))]


MOVED = [entry("cp1", address="10.0.0.9")]
ON_CP1 = Cluster("v1.36.2", endpoint="10.0.0.1:6443")


@pytest.mark.parametrize(
    ("cluster", "settings", "endpoints"),
    [
        (ON_CP1, {"endpoint": ""}, []),
        (ON_CP1, {"endpoint": "10.0.0.9:6443"}, []),
        (ON_CP1, {"endpoint": "", "loadBalancer": "haproxy"}, ["10.0.0.9:8443"]),
        (CLUSTER, {"endpoint": "", "vip": None}, ["10.0.0.9:6443"]),
    ],
)
def test_the_endpoint_is_at_the_address_that_the_same_file_gives_its_host(
    cluster: Cluster, settings: dict[str, Any], endpoints: list[str]
) -> None:
    operations = found(cluster, hosts=MOVED, **settings).operations
    assert [each.endpoint for _, each in operations if isinstance(each, LoadBalancerArguments)] == endpoints


def test_an_endpoint_at_an_address_that_the_file_takes_away_is_refused() -> None:
    with pytest.raises(InvalidInput, match="the address that cp1 gives up"):
        found(ON_CP1, hosts=MOVED, endpoint="10.0.0.1:6443")


def test_a_plan_has_no_digest_of_a_password() -> None:
    text = "password: hunter2\n"
    lines = "".join(found(files=[{"path": "/etc/a", "content": text}]).differences)
    assert "/etc/a" in lines
    assert "hunter2" not in lines
    assert "sha256" not in lines
