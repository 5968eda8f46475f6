"""Every component in every run mode."""

import configparser
import dataclasses
import shlex
from typing import Any

import msgspec
import pytest
from kubefort.errors import InvalidInput
from kubefort.kubeadm.names import components_of
from kubefort.model.hosts.spec import Artifact, Node
from kubefort.model.settings.cluster import ComponentSettings, RunMode, VirtualIP, Volume
from kubefort_agent.core.components import component, kubelet
from kubefort_agent.core.components.component import Component, Context
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.docker_image import DockerImage
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.runmodes import RUN_MODES, docker, run, systemd
from kubefort_agent.desired import resources
from kubefort_agent.features.virtual_ip.resources import VipConfig
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.specs import CP1, W1, make_cluster, make_context, make_spec

FACTS = HostFacts(containerd_version="1.7.24")
COMPONENTS = components_of("control-plane")


def context(version: str = "v1.36.2", facts: HostFacts = FACTS, **cluster: Any) -> Context:
    made = make_context(version, facts=facts, **cluster)
    binaries = tuple(Artifact("binary", name, "3" * 64, 1) for name in COMPONENTS)
    return Context(msgspec.structs.replace(made.spec, artifacts=(*made.spec.artifacts, *binaries)), facts)


def unit(name: str, facts: HostFacts = FACTS, **cluster: Any) -> dict[str, dict[str, list[str]]]:
    """Return the unit as section → key → values, with continuation lines joined as systemd does."""
    made = context(facts=facts, **cluster)
    (only,) = systemd.resources(component(name, made), made, ())
    assert isinstance(only, Unit)
    assert only.name == f"{name}.service"
    found: dict[str, dict[str, list[str]]] = {}
    for line in only.content.replace(" \\\n    ", " ").splitlines():
        if line.startswith("["):
            section = found.setdefault(line.strip("[]"), {})
        elif line:
            key, _, value = line.partition("=")
            section.setdefault(key, []).append(value)
    return found


def container(name: str, facts: HostFacts = FACTS, **cluster: Any) -> DockerContainer:
    made = context(facts=facts, **cluster)
    *_, image, only = docker.resources(component(name, made), made, ())
    assert isinstance(image, DockerImage)
    assert isinstance(only, DockerContainer)
    assert image.artifact.ref == only.image
    return only


@pytest.mark.parametrize("mode", RUN_MODES)
@pytest.mark.parametrize("name", COMPONENTS)
def test_each_run_mode_replaces_the_others(name: str, mode: RunMode) -> None:
    made = context()
    found = {other: run(component(name, made), other, made)[-1] for other in RUN_MODES}
    runner = found[mode]
    assert isinstance(runner, StaticPod | Unit | DockerContainer)
    assert set(runner.replaces) == {found[other].key for other in RUN_MODES if other != mode}


@pytest.mark.parametrize("name", COMPONENTS)
@pytest.mark.parametrize("version", ["v1.29.4", "v1.36.2"])
def test_unit_runs_the_bundled_binary_with_the_pod_arguments(name: str, version: str) -> None:
    made = context(version)
    wanted = component(name, made)
    (only,) = systemd.resources(wanted, made, ())
    assert isinstance(only, Unit)
    line = only.content.partition("ExecStart=")[2].replace(" \\\n    ", " ").splitlines()[0]
    assert shlex.split(line) == [f"/opt/kubefort/bin/{version}/{name}", *wanted.command[1:]]
    parser = configparser.RawConfigParser(strict=False)
    parser.read_string(only.content.replace(" \\\n    ", " "))
    assert parser.sections() == ["Unit", "Service", "Install"]


@pytest.mark.parametrize("name", COMPONENTS)
def test_unit_always_restarts_and_does_not_wait_for_network_online(name: str) -> None:
    found = unit(name)
    assert found["Unit"]["StartLimitIntervalSec"] == ["0"]
    assert "online" not in " ".join(found["Unit"]["After"])
    assert found["Service"]["Restart"] == ["always"]
    assert found["Install"]["WantedBy"] == ["multi-user.target"]
    assert found["Unit"]["Description"][0].endswith("(Kubefort)")


@pytest.mark.parametrize(
    ("name", "writable"),
    [
        ("etcd", ["-/var/lib/etcd", "-/etc/kubernetes/pki/etcd"]),
        ("kube-apiserver", []),
        ("kube-controller-manager", []),
        ("kube-scheduler", []),
        ("kube-proxy", ["-/run"]),  # the lock of iptables
    ],
)
def test_unit_has_the_same_writable_paths_as_the_pod(name: str, writable: list[str]) -> None:
    service = unit(name)["Service"]
    assert service.get("ReadWritePaths", []) == writable
    assert service["ProtectSystem"] == ["strict"]


def test_volumes_and_flags_of_the_operator_reach_units_and_containers() -> None:
    settings = ComponentSettings(
        extra_args={"audit-log-path": "/var/log/a b/%d$x"},
        extra_volumes=(
            Volume("audit", "/var/log/audit", "/var/log/audit", read_only=False),
            Volume("policy", "/srv/policy", "/etc/policy"),
        ),
    )
    components = {"kube-apiserver": settings}
    service = unit("kube-apiserver", components=components)["Service"]
    assert service["ReadWritePaths"] == ["-/var/log/audit"]
    assert service["BindReadOnlyPaths"] == ["/srv/policy:/etc/policy"]
    assert '"--audit-log-path=/var/log/a b/%%d$$x"' in service["ExecStart"][0]
    made = container("kube-apiserver", components=components)
    assert "--audit-log-path=/var/log/a b/%d$x" in made.command
    assert ("/var/log/audit", "/var/log/audit", False) in made.mounts
    assert ("/srv/policy", "/etc/policy", True) in made.mounts


@pytest.mark.parametrize(
    ("word", "written"),
    [
        ("--a=b", "--a=b"),
        ("--a=b c", '"--a=b c"'),
        ('--a="b"', '"--a=\\"b\\""'),
        ("--a=100%", "--a=100%%"),
        ("--a=$HOME", "--a=$$HOME"),
        ("--a=b;c", '"--a=b;c"'),
        ("--a=\\n", '"--a=\\\\n"'),
        ("--a=b\rUser=root", '"--a=b\\rUser=root"'),
        ("", '""'),
    ],
)
def test_arguments_are_quoted_for_systemd(word: str, written: str) -> None:
    assert systemd.quoted(word) == written


@pytest.mark.parametrize("name", COMPONENTS)
def test_container_has_the_pod_image_and_arguments(name: str) -> None:
    made = context()
    wanted = component(name, made)
    found = container(name)
    assert (found.name, found.image, found.command) == (f"kubefort-{name}", wanted.image, wanted.command)
    assert found.mounts == tuple((m.host_path, m.mount_path, m.read_only) for m in wanted.mounts)


@pytest.mark.parametrize("restricted", [False, True])
def test_oom_score_is_not_set_if_the_host_cannot_lower_it(restricted: bool) -> None:
    facts = HostFacts(containerd_version="1.7.24", oom_restricted=restricted)
    assert container("etcd", facts).oom_score_adj == (None if restricted else -997)
    assert ("OOMScoreAdjust" in unit("etcd", facts)["Service"]) is not restricted


@pytest.mark.parametrize(("version", "wanted"), [(1, False), (2, True)])
def test_cpu_and_io_accounting_require_cgroup_v2(version: int, wanted: bool) -> None:
    found = unit("etcd", HostFacts(containerd_version="1.7.24", cgroup_version=version))["Service"]
    assert ("IOAccounting" in found, "CPUAccounting" in found) == (wanted, wanted)


@pytest.mark.parametrize("version", [1, 2])
def test_the_kubelet_keeps_the_controller_that_the_agents_unit_would_take_from_the_pods(version: int) -> None:
    context = dataclasses.replace(make_context(), facts=HostFacts(cgroup_version=version))
    assert ("RestartSec=1\nIOAccounting=yes\n\n[Install]" in kubelet.unit(context)) is (version == 1)


def test_only_kube_proxy_may_configure_the_packet_filter() -> None:
    service = unit("kube-proxy")["Service"]
    assert "CAP_NET_ADMIN" in " ".join(service["CapabilityBoundingSet"])
    assert service["ProtectKernelTunables"][-1] == "no"
    assert "NET_ADMIN" in container("kube-proxy").capabilities
    assert "CAP_NET_ADMIN" not in " ".join(unit("kube-apiserver")["Service"]["CapabilityBoundingSet"])
    assert container("kube-apiserver").capabilities == ()


@pytest.mark.parametrize(("node", "server"), [(CP1, "https://10.30.0.11:6443"), (W1, "https://10.30.0.100:6443")])
def test_every_host_can_run_its_own_kube_proxy(node: Node, server: str) -> None:
    def made(mode: RunMode) -> dict[str, Resource]:
        components = {"kube-proxy": ComponentSettings(run_mode=mode)}
        cluster = make_cluster(components=components, kube_proxy={"mode": "nftables"})
        return {each.key: each for each in resources(make_spec(cluster, node), FACTS)}

    found = made("docker")
    kubeconfig, settings = found["kubeconfig kube-proxy.conf"], found["file /etc/kubernetes/kube-proxy/config.yaml"]
    assert isinstance(kubeconfig, Kubeconfig)
    assert isinstance(settings, File)
    assert (kubeconfig.server, kubeconfig.certificate.common_name) == (server, "system:kube-proxy")
    assert b"mode: nftables" in settings.content
    order = [kubeconfig.key, settings.key, "container kubefort-kube-proxy"]
    assert [key for key in found if key in order] == order
    assert not {*order} & {*made("static-pod")}, "a pod of the DaemonSet"


def test_bundle_without_binaries_is_reported_with_a_hint() -> None:
    made = make_context()
    with pytest.raises(InvalidInput, match=r"the bundle of v1\.36\.2 has no binary etcd") as caught:
        systemd.resources(component("etcd", made), made, ())
    assert "kfctl bundle create" in caught.value.hint


def test_run_modes_can_be_mixed() -> None:
    modes: dict[str, RunMode] = {"etcd": "systemd", "kube-apiserver": "docker", "kube-scheduler": "docker"}
    components = {name: ComponentSettings(run_mode=mode) for name, mode in modes.items()}
    spec = make_spec(make_cluster(components=components))
    binaries = (*spec.artifacts, Artifact("binary", "etcd", "3" * 64, 1))
    found = resources(msgspec.structs.replace(spec, artifacts=binaries), FACTS)
    keys = [resource.key for resource in found]
    order = [
        "binary etcd v1.36.2",
        "unit kubelet.service",
        "unit docker.service",
        "docker image registry.k8s.io/kube-apiserver:tag",
        "unit etcd.service",
        "container kubefort-kube-apiserver",
        "static-pod kube-controller-manager",
        "docker image registry.k8s.io/kube-scheduler:tag",
        "container kubefort-kube-scheduler",
    ]
    assert [key for key in keys if key in order] == order
    assert len(set(keys)) == len(keys)
    assert not {"static-pod etcd", "static-pod kube-apiserver"} & set(keys)
    stopped = found[keys.index("unit etcd.service")].replaces
    assert stopped.index("static-pod kube-apiserver") < stopped.index("static-pod etcd")
    assert "container kubefort-kube-apiserver" not in stopped


def test_docker_is_not_started_if_unused() -> None:
    assert "unit docker.service" not in [resource.key for resource in resources(make_spec(), FACTS)]


def test_only_etcd_has_exclusive_data() -> None:
    made = context()
    found: list[Component] = [component(name, made) for name in COMPONENTS]
    assert [each.name for each in found if each.data] == ["etcd"]
    assert {each.name: each.ports for each in found} == {
        "etcd": (2381, 2379, 2380),
        "kube-apiserver": (6443,),
        "kube-controller-manager": (10257,),
        "kube-scheduler": (10259,),
        "kube-proxy": (10256, 10249),
    }


@pytest.mark.parametrize("mode", RUN_MODES)
@pytest.mark.parametrize("name", [*COMPONENTS, "containerd", "kubelet", "kubefort-vip"])
def test_requested_restart_changes_only_that_component(name: str, mode: RunMode) -> None:
    components = {each: ComponentSettings(run_mode=mode) for each in COMPONENTS}
    spec = context(components=components, vip=VirtualIP("10.0.0.100")).spec
    asked = msgspec.structs.replace(spec, restarts={name: "2026-01-31T12:00:00Z"})
    before = {each.key: each for each in resources(spec, FACTS) if not isinstance(each, VipConfig)}  # has the spec
    changed = [each for each in resources(asked, FACTS) if each.key in before and each != before[each.key]]
    runner = systemd.key(name) if name not in COMPONENTS else RUN_MODES[mode].key(name)
    if (name, mode) == ("kube-proxy", "static-pod"):
        assert not changed, "a pod of the DaemonSet"
        return
    assert [each.key for each in changed if not each.key.startswith("stop-barrier")] == [runner]
    if isinstance(changed[0], StaticPod):
        assert b"kubefort.io/restarted-at: '2026-01-31T12:00:00Z'" in changed[0].manifest
