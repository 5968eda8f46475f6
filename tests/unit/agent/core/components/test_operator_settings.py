"""The operator's flags, volumes and variables combine with the defaults, and what depends on them follows."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from kubefort.config import loader
from kubefort.config.volumes import default_volumes
from kubefort.kubeadm.certificates import certificates
from kubefort.kubeadm.flags import HOST_ADDRESS, combine, default_flags
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, RUN_MODES
from kubefort.kubeadm.ports import of_host
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings.cluster import ComponentSettings, FlagValue, RunMode, Volume
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.probes import probes
from kubefort_agent.core.resources.volume_source import VolumeSource
from kubefort_agent.core.runmodes import run, static_pod, systemd
from kubefort_agent.features.virtual_ip.resources import vip_health
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from msgspec.structs import replace

from tests.support.agent.specs import make_cluster, make_context

API, MANAGER = "kube-apiserver", "kube-controller-manager"
ANY = "0.0.0.0"


def context(name: str, **settings: Any) -> Context:
    made = make_context(components={name: ComponentSettings(**settings)})
    artifacts = (*made.spec.artifacts, Artifact("binary", name, "3" * 64, 1))
    return Context(msgspec.structs.replace(made.spec, artifacts=artifacts), made.facts)


@pytest.mark.parametrize(
    ("name", "given", "gone"),
    [
        (API, {"authorization-config": "/a"}, {"authorization-mode"}),
        (API, {"authorization-config": ""}, set()),
        (API, {"allow-privileged": None}, {"allow-privileged"}),
        (API, {"disable-admission-plugins": "Priority,NodeRestriction"}, {"enable-admission-plugins"}),
        (
            MANAGER,
            {"cluster-signing-kubelet-client-cert-file": "/a"},
            {"cluster-signing-cert-file", "cluster-signing-key-file"},
        ),
        ("etcd", {"experimental-initial-corrupt-check": "false"}, {"feature-gates"}),
    ],
)
def test_default_flags_yield(name: str, given: dict[str, str | None], gone: set[str]) -> None:
    before, after = (dict(component(name, context(name, extra_args=each)).args) for each in ({}, given))
    assert before.keys() - after.keys() == gone


@pytest.mark.parametrize(
    ("enabled", "disabled", "plugins"),
    [
        ("DenyServiceExternalIPs", None, "NodeRestriction,DenyServiceExternalIPs"),
        (("A", "B"), None, "NodeRestriction,A,B"),
        ("A,NodeRestriction", None, "A,NodeRestriction"),
        ("A", "B,NodeRestriction", "A"),
    ],
)
def test_admission_plugins_add_to_the_own_one_unless_it_is_disabled(
    enabled: FlagValue, disabled: FlagValue, plugins: str
) -> None:
    extra = {"enable-admission-plugins": enabled, "disable-admission-plugins": disabled}
    assert combine(API, {"enable-admission-plugins": "NodeRestriction"}, extra)["enable-admission-plugins"] == plugins


@pytest.mark.parametrize(
    ("enabled", "disabled", "defaults_version", "plugins"),
    [
        ("", "", 2, "NodeRestriction,DenyServiceExternalIPs"),
        ("A", "", 2, "NodeRestriction,DenyServiceExternalIPs,A"),
        ("DenyServiceExternalIPs", "", 2, "NodeRestriction,DenyServiceExternalIPs"),
        ("", "DenyServiceExternalIPs", 2, "NodeRestriction"),
        ("", "NodeRestriction", 2, "DenyServiceExternalIPs"),
        ("", "NodeRestriction,DenyServiceExternalIPs", 2, None),
        ("A", "", 1, "DenyServiceExternalIPs,A"),
    ],
)
def test_external_ips_are_denied_unless_the_plugin_is_disabled(
    enabled: str, disabled: str, defaults_version: int, plugins: str | None
) -> None:
    given = {"enable-admission-plugins": enabled, "disable-admission-plugins": disabled}
    extra = {flag: value for flag, value in given.items() if value}
    defaults = default_flags(API, make_cluster(deny_external_ips=True), "cp1", "10.0.0.1")
    assert combine(API, defaults, extra, defaults_version).get("enable-admission-plugins") == plugins


@pytest.mark.parametrize(
    ("complete", "defaults_version", "denies"), [("true", 1, False), ("false", 2, False), ("true", 2, True)]
)
def test_an_older_cluster_denies_external_ips_only_if_its_file_says_so(
    complete: str, defaults_version: int, denies: bool
) -> None:
    content = f"{{apiVersion: kubefort.dev/v1, kind: Cluster, complete: {complete}}}".encode()
    running = make_cluster()
    resolved = loader.resolve(content, "cluster.yaml", loader.Running(running, (), defaults_version))
    assert loader.overlay(running, resolved.file, resolved.written).deny_external_ips is denies


def test_repeated_flag_keeps_its_order() -> None:
    command = component(API, context(API, extra_args={"service-account-issuer": ("z", "a")})).command
    assert [each[-1] for each in command if each.startswith("--service-account-issuer")] == ["z", "a"]


def test_volume_replaces_the_default_with_its_name_or_mount_path() -> None:
    volumes = (Volume("ca-certs", "/a", "/a"), Volume("own", "/b", "/usr/share/ca-certificates/", path_type="File"))
    before, after = (component(API, context(API, extra_volumes=each)).mounts for each in ((), volumes))
    assert {each.name for each in {*before} - {*after}} == {"ca-certs", "usr-share-ca-certificates"}
    assert {(each.host_path, each.kind) for each in {*after} - {*before}} == {("/a", ""), ("/b", "File")}


@pytest.mark.parametrize("family", ["debian", "el"])
@pytest.mark.parametrize("name", CONTROL_PLANE_COMPONENTS)
def test_validation_knows_the_default_volumes(name: str, family: str) -> None:
    mounts = component(name, make_context("v1.30.0", facts=HostFacts(os_family=family))).mounts
    assert {Volume(m.name, m.host_path, m.mount_path, m.read_only) for m in mounts} <= {*default_volumes(name)}


@pytest.mark.parametrize(
    ("name", "flags", "url"),
    [
        (MANAGER, {"secure-port": "9999", "bind-address": ANY}, "https://127.0.0.1:9999/healthz"),
        ("etcd", {"listen-metrics-urls": f"https://{ANY}:1,http://{ANY}:9999"}, "http://127.0.0.1:9999/health"),
    ],
)
def test_health_checks_follow_the_address(name: str, flags: dict[str, str], url: str) -> None:
    made = context(name, extra_args=flags)
    pod: Any = static_pod.manifest(component(name, made), made)
    (container,) = pod["spec"]["containers"]
    assert container["livenessProbe"]["httpGet"].get("host") == (ANY if name == "etcd" else None)  # as with kubeadm
    assert container["ports"][0]["containerPort"] == 9999
    assert 9999 in [port.number for port in of_host(made.spec)]
    assert [each.url for each in probes(made.spec) if each.component == name] == [url]


@pytest.mark.parametrize("mode", RUN_MODES)
@pytest.mark.parametrize(("address", "in_url"), [("10.30.0.11", "10.30.0.11"), ("fd00::11", "[fd00::11]")])
@pytest.mark.parametrize("name", ["etcd", MANAGER, "kube-scheduler"])
def test_each_host_listens_and_is_checked_at_its_address(name: str, address: str, in_url: str, mode: RunMode) -> None:
    flag, value = ("listen-metrics-urls", "http://{}:2381") if name == "etcd" else ("bind-address", "{}")
    made = context(name, extra_args={flag: value.format(HOST_ADDRESS)}, run_mode=mode)
    made = Context(replace(made.spec, node=replace(made.spec.node, address=address)), made.facts)
    built = component(name, made)
    assert f"--{flag}={value.format(in_url if name == 'etcd' else address)}" in repr(run(built, mode, made))
    assert built.liveness.host == address
    assert [f"//{in_url}:{built.port}/" in each.url for each in probes(made.spec) if each.component == name] == [True]


def test_api_server_follows_etcd_away_from_loopback() -> None:
    made = context("etcd", extra_args={"listen-client-urls": f"https://{HOST_ADDRESS}:2379"})
    assert dict(component(API, made).args)["etcd-servers"] == f"https://{made.spec.node.address}:2379"
    assert vip_health(made.spec).etcd == (made.spec.node.address, 2379)


@pytest.mark.parametrize("mode", RUN_MODES)
def test_variables_and_new_directories_exist_in_every_run_mode(mode: RunMode) -> None:
    volume = Volume("log", "/log", "/log", False, "DirectoryOrCreate")
    made = context(API, extra_envs={"GOGC": "50"}, extra_volumes=(volume,))
    resources = run(component(API, made), mode, made)
    assert "GOGC" in repr(resources[-1])
    assert (VolumeSource(Path("/log")) in resources) == (mode != "static-pod")


def test_unit_sees_a_volume_in_a_hidden_directory() -> None:
    made = context(API, extra_volumes=(Volume("a", "/root/a", "/root/a"),))
    lines = systemd.unit(component(API, made), made).splitlines()
    assert "BindReadOnlyPaths=/root/a:/root/a" in lines
    assert [each for each in lines if each.startswith("ProtectHome")][-1] == "ProtectHome=tmpfs"


async def test_volume_source_creates_only_what_is_missing(tmp_path: Path) -> None:
    host = Host(root=tmp_path)
    (tmp_path / "own").mkdir(0o700)
    for each in (VolumeSource(Path("/own")), VolumeSource(Path("/a/b")), VolumeSource(Path("/own/f"), is_file=True)):
        await each.apply(host)
        assert await each.diff(host) == ()
    assert (tmp_path / "own").stat().st_mode & 0o777 == 0o700
    assert ((tmp_path / "a/b").is_dir(), (tmp_path / "own/f").is_file()) == (True, True)


def test_etcd_certificates_get_extra_names() -> None:
    spec = make_context(etcd_cert_sans=("etcd.example",)).spec
    named = {each.name for each in certificates(spec.cluster, spec.node) if "etcd.example" in each.dns_names}
    assert named == {"etcd/server", "etcd/peer"}
