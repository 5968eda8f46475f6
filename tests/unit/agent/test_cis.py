"""Evaluate the checks in docs/reference/cis.md on what the agent renders."""

import json
import shlex
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from kubefort.config import loader
from kubefort.config.cis import CHECKS, broken
from kubefort.config.flag_check import unconfirmed_names
from kubefort.kubeadm import hardening
from kubefort.kubeadm.kubelet import for_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS, components_of
from kubefort.kubeadm.proxy import proxy_configuration
from kubefort.model.hosts.spec import Artifact
from kubefort.model.settings.cluster import Cluster, ComponentSettings
from kubefort.model.versions import DEFAULT, NEWEST, OLDEST, parse, rules
from kubefort_agent.core.components.kubelet import FLAGS_FILE, KUBELET_CONFIG
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.core.resources.container import DockerContainer
from kubefort_agent.core.resources.directory import Directory
from kubefort_agent.core.resources.file import File
from kubefort_agent.core.resources.kubeconfig import Kubeconfig
from kubefort_agent.core.resources.secret import Secret
from kubefort_agent.core.resources.static_pod import StaticPod
from kubefort_agent.core.resources.unit import Unit
from kubefort_agent.core.runmodes import RUN_MODES
from kubefort_agent.desired import resources
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts
from kubefort_coordinator.lifecycle.objects.manifests.configuration import cluster_configuration
from kubefort_coordinator.lifecycle.reconfigure.effects import restarted_by

from tests.support import cis
from tests.support.agent.certificates import CA, Signer
from tests.support.agent.specs import make_spec

API = "kube-apiserver"
SECTIONS = {"1.1": 21, "1.2": 30, "1.3": 7, "1.4": 2, "2": 7, "3.1": 3, "3.2": 2, "4.1": 10, "4.2": 14, "4.3": 1}
"""The number of checks in each section of the benchmark."""


def load(**settings: Any) -> tuple[loader.ClusterFile, list[str]]:
    base = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "endpoint": "10.30.0.100:6443"}
    return loader.parse(json.dumps(base | {"kubernetesVersion": "v1.36.2"} | settings).encode(), "c.yaml")


def render(cluster: Cluster) -> tuple[Resource, ...]:
    spec = make_spec(cluster)
    binaries = (Artifact("binary", name, "3" * 64, 1) for name in components_of("control-plane"))
    return resources(msgspec.structs.replace(spec, artifacts=(*spec.artifacts, *binaries)), HostFacts())


def contents(found: tuple[Resource, ...]) -> dict[Path, bytes]:
    return {each.path: each.content for each in found if isinstance(each, File)}


def commands(found: tuple[Resource, ...]) -> dict[str, list[str]]:
    lines = {"kubelet": json.loads(contents(found)[FLAGS_FILE].partition(b"=")[2]).split(), "kube-proxy": []}
    for each in found:
        if isinstance(each, StaticPod):
            lines[each.name] = yaml.load(each.manifest, yaml.CSafeLoader)["spec"]["containers"][0]["command"]
        elif isinstance(each, DockerContainer):
            lines[each.command[0]] = [*each.command]
        elif isinstance(each, Unit) and each.name.removesuffix(".service") in CONTROL_PLANE_COMPONENTS:
            start = each.content.replace("\\\n", "").partition("ExecStart=")[2].partition("\n")[0]
            lines[each.name.removesuffix(".service")] = shlex.split(start)
    return lines


def failed_settings(cluster: Cluster) -> set[str]:
    found = render(cluster)
    kubelet = yaml.safe_load(contents(found)[KUBELET_CONFIG])
    return cis.failed_settings(commands(found), {"kubelet": kubelet, "kube-proxy": proxy_configuration(cluster, "")})


def in_mode(mode: str) -> dict[str, Any]:
    return {name: {"runMode": mode} for name in components_of("control-plane")}


def test_the_page_lists_every_check_once() -> None:
    expected = [f"{section}.{number + 1}" for section, count in SECTIONS.items() for number in range(count)]
    assert sorted(row.id for row in cis.rows()) == sorted(expected)


def test_the_page_matches_the_code() -> None:
    files = cis.file_rows()
    others = [row for row in cis.rows() if row not in files and row.result in ("Pass", "Exception")]
    assert [(row.id, row.subject, row.requirement, row.result) for row in others] == [
        (each.id, each.component, each.requirement, "Pass") for each in CHECKS
    ]


@pytest.mark.parametrize("mode", RUN_MODES)
@pytest.mark.parametrize("minor", range(OLDEST, NEWEST + 1))
def test_every_check_of_a_setting_passes(minor: int, mode: str) -> None:
    file, warnings = load(profile="cis", kubernetesVersion=f"v1.{minor}.2", components=in_mode(mode))
    assert failed_settings(file.cluster()) == set()
    added = {name: ComponentSettings(extra_args={**hardening.flags(name, file)}) for name in CONTROL_PLANE_COMPONENTS}
    assert [*unconfirmed_names(Cluster(file.kubernetes_version, components=added))] == [], "this version lacks a flag"
    assert len(warnings) == (not 23 <= minor <= int(DEFAULT.partition(".")[2])), "no Pod Security, or never run"


@pytest.mark.parametrize("mode", RUN_MODES)
async def test_only_the_exceptions_fail_among_the_files(mode: str, tmp_path: Path) -> None:
    """The agent runs as root and never changes an owner. The end-to-end test checks the real owners."""
    found = render(load(profile="cis", components=in_mode(mode))[0].cluster())
    credentials = [each for each in found if isinstance(each, CertificateFiles | Kubeconfig)]
    credentials = [each for each in credentials if not each.certificate.dns_names]  # Signer cannot add names
    signer = Signer(*(each.certificate for each in credentials))
    host = Host(tmp_path, source=signer)
    for path in (CA, CA.with_name("front-proxy-ca.crt"), CA.parent / "etcd/ca.crt"):
        host.path(path).parent.mkdir(parents=True, exist_ok=True)
        host.path(path).write_bytes(signer.certificate)
    for each in (*credentials, *(each for each in found if isinstance(each, StaticPod))):
        await each.apply(host)
    modes = {f"/{path.relative_to(tmp_path)}": path.lstat().st_mode & 0o777 for path in tmp_path.rglob("*")}
    modes |= {str(each.path): each.mode for each in found if isinstance(each, File | Secret | Directory | Unit)}
    failed, unmatched = cis.failed_files({path: (value, "root:root") for path, value in modes.items()})
    assert failed == cis.exceptions()
    absent = {"static-pod": {"4.1.3", "4.1.4"}, "systemd": set(), "docker": {f"1.1.{n}" for n in range(1, 9)}}
    assert unmatched == absent[mode]


def test_a_new_cluster_is_encrypted_and_has_no_profiling() -> None:
    new, adopted = (load(**each)[0].cluster() for each in ({}, {"encryptionAtRest": False, "profiling": True}))
    assert failed_settings(adopted) - failed_settings(new) == {"1.2.15", "1.2.27", "1.3.2", "1.4.1"}
    assert failed_settings(new) > {"1.2.16", "1.2.29", "1.2.30", "4.2.12"}


def flag(name: str, **flags: Any) -> dict[str, Any]:
    return {"components": {name: {"extraArgs": {key.replace("_", "-"): value for key, value in flags.items()}}}}


def test_an_own_encryption_configuration_replaces_the_default() -> None:
    file, _ = load(**flag(API, encryption_provider_config="/etc/kubernetes/pki/own.yaml"))
    assert "--encryption-provider-config=/etc/kubernetes/pki/own.yaml" in commands(render(file.cluster()))[API]


def test_adopting_a_cluster_that_kubefort_encrypted_keeps_its_key() -> None:
    own = flag(API, encryption_provider_config=str(hardening.ENCRYPTION_CONFIG))
    volume = {"name": "encryption", "hostPath": "/etc/kubernetes/encryption", "mountPath": "/etc/kubernetes/encryption"}
    own["components"][API]["extraVolumes"] = [volume]
    created, adopted = (render(load(**each)[0].cluster()) for each in ({}, own))
    assert {each.key for each in created} == {each.key for each in adopted}
    assert hardening.ENCRYPTION_CONFIG not in {each.path for each in adopted if isinstance(each, Secret)}


def test_adopting_a_cluster_with_the_profile_keeps_the_files_that_its_flags_name() -> None:
    created = load(profile="cis")[0].cluster()
    own = {
        "extraArgs": hardening.flags(API, created),
        "extraVolumes": msgspec.to_builtins(hardening.volumes(API, created)),
    }
    adopted = render(load(components={API: own})[0].cluster())
    files = {File(path, b"").key for path in hardening.documents(API, created)}
    assert len(files) == 2
    assert files <= {each.key for each in adopted}
    assert not files & {each.key for each in render(load()[0].cluster())}


HOST = {"name": "cp1", "role": "control-plane"}


@pytest.mark.parametrize(
    ("settings", "check", "path"),
    [
        (flag(API, profiling="true"), "1.2.15", f"components.{API}.extraArgs.profiling"),
        (flag(API, audit_log_maxage="7"), "1.2.17", f"components.{API}.extraArgs.audit-log-maxage"),
        (flag(API, audit_log_path=None), "1.2.16", f"components.{API}.extraArgs.audit-log-path"),
        (flag(API, enable_admission_plugins=None), "1.2.14", ".enable-admission-plugins"),
        (flag(API, disable_admission_plugins="ServiceAccount"), "1.2.12", ".disable-admission-plugins"),
        (flag(API, tls_cipher_suites="TLS_RSA_WITH_AES_128_CBC_SHA"), "1.2.29", ".tls-cipher-suites"),
        (flag("kube-scheduler", bind_address="::"), "1.4.2", "components.kube-scheduler.extraArgs.bind-address"),
        (flag("etcd", auto_tls="true"), "2.3", "components.etcd.extraArgs.auto-tls"),
        (flag("kubelet", anonymous_auth="true"), "4.2.1", "components.kubelet.extraArgs.anonymous-auth"),
        ({"kubelet": {"readOnlyPort": 10255}}, "4.2.4", "kubelet.readOnlyPort"),
        ({"kubelet": {"tlsCipherSuites": None}}, "4.2.12", "kubelet.tlsCipherSuites"),
        ({"hosts": [HOST | {"kubelet": {"authorization": {"mode": "AlwaysAllow"}}}]}, "4.2.2", "authorization.mode"),
        ({"kubeProxy": {"metricsBindAddress": "0.0.0.0:10249"}}, "4.3.1", "kubeProxy.metricsBindAddress"),
        ({"encryptionAtRest": False}, "1.2.27", "encryptionAtRest"),
        ({"kubeletServingCertificates": "signed"}, "1.2.5", "kubeletServingCertificates"),
        ({"certificateAuthorities": {"kubernetes": {"certFile": "/ca.crt"}}}, "4.2.10", "certificateAuthorities"),
    ],
)
def test_an_own_setting_wins_with_a_warning(settings: dict[str, Any], check: str, path: str) -> None:
    file, warnings = load(profile="cis", **settings)
    cluster = file.cluster()
    assert failed_settings(for_host(cluster, file.hosts[0].own_kubelet) if file.hosts else cluster) == {check}
    ((found, cause),) = broken(cluster, file.hosts)
    assert (found.id, cause[-len(path) :]) == (check, path)
    assert len(warnings) == len(load(**settings)[1]) + 1


@pytest.mark.parametrize(
    "settings",
    [
        flag(API, disable_admission_plugins="PodSecurity"),
        flag(API, admission_control_config_file="/etc/kubernetes/pki/own.yaml"),
    ],
)
def test_replacing_pod_security_is_reported(settings: dict[str, Any]) -> None:
    assert (len(load(profile="cis", **settings)[1]), load(**settings)[1]) == (1, [])


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        ({"kubernetesVersion": "new", **flag(API, v="2")}, "kubernetesVersion"),
        ({"components": {API: {"extraVolumes": [{"name": "encryption", "hostPath": "/a", "mountPath": "/a"}]}}}, API),
    ],
)
def test_errors_have_a_position(settings: dict[str, Any], path: str) -> None:
    document = {"apiVersion": "kubefort.dev/v1", "kind": "Cluster", "profile": "cis", **settings}
    (error,) = loader.problems(json.dumps(document), "c.yaml")[1]
    assert path in error.split(": ")[1]


def test_pod_security_is_configured() -> None:
    found = render(load(profile="cis")[0].cluster())
    (plugin,) = yaml.safe_load(contents(found)[hardening.ADMISSION_CONFIG])["plugins"]
    assert "admission-control-config-file" in cis.parse_flags(commands(found)[API])
    assert plugin["configuration"]["apiVersion"] == "pod-security.admission.config.k8s.io/v1"


def test_turning_the_profile_on_restarts_what_changes() -> None:
    old, new = (load(profile=each, profiling=True)[0].cluster() for each in ("none", "cis"))
    before, after = commands(render(old)), commands(render(new))
    assert restarted_by(old, new) == {name for name in after if after[name] != before[name]} | {"kubelet"}


def test_kubeadm_would_keep_the_encryption() -> None:
    cluster = load()[0].cluster()
    section = cluster_configuration(cluster, rules(parse("v1.36.2")), make_spec().artifacts)["apiServer"]
    assert {"name": "encryption-provider-config", "value": str(hardening.ENCRYPTION_CONFIG)} in section["extraArgs"]
    assert [each["hostPath"] for each in section["extraVolumes"]] == [str(hardening.ENCRYPTION_CONFIG.parent)]
