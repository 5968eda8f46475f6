"""Upgrades of only etcd, the kubelet or containerd: specs, order and refusals."""

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.hosts.status import RuntimeStatus
from kubefort.model.operations.operation import (
    ComponentUpgradeArguments,
    ConfigureArguments,
    ConvertArguments,
    UpgradeArguments,
)
from kubefort.model.releases import outdated
from kubefort.model.settings.cluster import ContainerRuntime
from kubefort_coordinator.core.api import fleet_view
from kubefort_coordinator.lifecycle.backups.records import SNAPSHOT_TABLE
from kubefort_coordinator.lifecycle.component_upgrade import multi_minor
from msgspec.structs import replace

from tests.explore.objects import cordons
from tests.explore.templates import NEW, OLD

HOSTS = ("cp1", "w1", "w2")


def names(cluster):
    return tuple(host.name for host in cluster.hosts)


def upgrade_request(cluster, version=NEW, **options):
    return UpgradeArguments(version, hosts=names(cluster), **options)


def upgrade_component(cluster, component, version):
    request = ComponentUpgradeArguments(version, hosts=names(cluster), component=component)
    state = cluster.run("upgrade-component", request)
    assert state.status == "succeeded", state.error


def source(cluster, host, name):
    """Return the version of the bundle that provides a host's artifact."""
    (digest,) = (artifact.sha256 for artifact in cluster.host(host).spec.artifacts if artifact.name == name)
    return cluster.coordinator.bundles.find(digest).parents[1].name


def report_runtime(host, runtime):
    host.edit_status = lambda spec, status: replace(status, runtime=runtime)


def report_runtimes(cluster, bundled):
    """Make the `bundled` hosts report the bundle's containerd, and the others their own."""
    for host in cluster.hosts:
        report_runtime(host, RuntimeStatus("", "2.1.4") if host.name in bundled else RuntimeStatus("1.7.24"))
    cluster.wait()


def test_kubelet_upgrade_drains_each_host_and_applies_to_new_hosts(cluster):
    cluster.add_bundle("v1.35.9")
    upgrade_component(cluster, "kubelet", "v1.35.9")
    assert cordons(cluster.writes) == [f"{verb} {name}" for name in HOSTS for verb in ("cordon", "uncordon")]
    cluster.join("w3")
    cluster.finish("join")
    assert {source(cluster, host, "kubelet") for host in (*HOSTS, "w3")} == {"v1.35.9"}
    assert source(cluster, "cp1", "kube-apiserver") == OLD
    assert cluster.run("upgrade", upgrade_request(cluster)).status == "succeeded"
    assert source(cluster, "w3", "kubelet") == NEW


def test_cluster_upgrade_never_downgrades_etcd(simulate):
    cluster = simulate(3, 0)
    cluster.add_bundle("v1.37.0", "3.7.1")
    upgrade_component(cluster, "etcd", "v1.37.0")
    assert (cordons(cluster.writes), len(SNAPSHOT_TABLE.all(cluster.coordinator.records))) == ([], 1)
    assert cluster.run("upgrade", upgrade_request(cluster)).status == "succeeded"
    assert (source(cluster, "cp2", "etcd"), source(cluster, "cp2", "kube-apiserver")) == ("v1.37.0", NEW)


def test_containerd_is_installed_then_restarted_and_not_held_at_that_version(cluster):
    upgrade_component(cluster, "containerd", "2.1.4-1")
    states = [(spec.containerd, "containerd" in spec.restarts) for spec in cluster.host("w2").specs]
    assert list(dict.fromkeys([("", False), *states])) == [("", False), ("2.1.4-1", False), ("", True)]


def test_an_upgrade_warns_about_what_would_be_out_of_support(cluster, monkeypatch):
    cluster.add_bundle(NEW, containerd="2.3.9")
    report_runtimes(cluster, ("w1",))
    monkeypatch.setattr(outdated, "today", lambda: "2028-01-01")
    state = cluster.run("upgrade", upgrade_request(cluster))
    (containerd,) = (line for line in state.warnings if str(outdated.warning("containerd", "1.7.24")) in line)
    assert (state.status, "w1" in containerd, "w2" in containerd) == ("succeeded", False, True)
    assert outdated.warning("Kubernetes", NEW) in state.warnings


def test_outdated_runc_and_etcd_are_named(cluster, monkeypatch):
    monkeypatch.setattr(outdated, "today", lambda: "2027-01-08")
    cluster.add_bundle("v1.37.0", "3.7.1")
    upgrade_component(cluster, "etcd", "v1.37.0")
    assert fleet_view.without_hosts(cluster.coordinator, ()).etcd_version == "3.7.1"
    report_runtime(cluster.host("w1"), RuntimeStatus("2.3.9", own_runc="1.5.2"))
    cluster.wait()
    state = cluster.start("upgrade", upgrade_request(cluster), dry_run=True)
    assert outdated.warning("etcd", "3.7.1") in state.warnings
    assert any(warning.startswith(f"w1: {outdated.warning('runc', '1.5.2')}") for warning in state.warnings)


def test_containerd_upgrade_changes_only_the_hosts_with_that_source(cluster):
    cluster.add_bundle("v1.35.9", containerd="2.2.0")
    report_runtimes(cluster, ("w2",))
    upgrade_component(cluster, "containerd", "v1.35.9")
    assert cordons(cluster.writes) == ["cordon w2", "uncordon w2"]
    assert (source(cluster, "w2", "runc"), source(cluster, "w2", "kubelet")) == ("v1.35.9", OLD)
    upgrade_component(cluster, "containerd", "2.1.4-1")
    assert [host.name for host in cluster.hosts if any(spec.containerd for spec in host.specs)] == ["cp1", "w1"]


def test_requests_for_a_runtime_that_a_host_lacks_are_refused(cluster):
    report_runtimes(cluster, HOSTS)
    with pytest.raises(Refused, match="from a package"):
        upgrade_component(cluster, "containerd", "2.1.4-1")
    with pytest.raises(Refused, match=r"docker\.service"):
        cluster.start("convert", ConvertArguments(components=("etcd",), to="docker"))
    for name, owner in (("host", "cp1"), ("bundle", OLD)):
        with pytest.raises(Refused, match=owner):
            cluster.start("configure", ConfigureArguments(fields={"container_runtime": {"source": name}}))
    report_runtimes(cluster, ())
    wanted = ConfigureArguments(fields={"container_runtime": {"source": "host"}})
    assert cluster.run("configure", wanted).status == "succeeded"
    assert cluster.host("w2").spec.cluster.container_runtime.source == "host"


def test_incompatible_versions_are_refused(cluster):
    cluster.add_bundle("v1.35.1", "3.5.21")
    cluster.add_bundle("v1.36.9", "3.8.0")
    for component, version, words in (
        ("kubelet", NEW, "newer patch release"),
        ("etcd", "v1.35.1", "newer etcd"),
        ("etcd", "v1.36.9", "one at a time"),
        ("etcd", "v1.40.0", "there is no bundle"),
        ("containerd", "--purge", "package version '--purge'"),
    ):
        with pytest.raises(KubefortError, match=words):
            upgrade_component(cluster, component, version)
    with pytest.raises(Refused, match="one at a time"):
        cluster.start("upgrade", upgrade_request(cluster, "v1.36.9"))


def test_member_that_fails_on_the_next_minor_can_roll_back(simulate):
    cluster = simulate(3, 0)
    cluster.add_bundle("v1.37.0", "3.7.1")
    failing = cluster.host("cp2")
    failing.bad_releases["etcd"] = {"v1.37.0"}
    cluster.coordinator.publisher.update_host("cp2", overrides={"etcd": "v1.37.0"})
    cluster.wait_until(lambda: "etcd" in failing.logs)
    upgrade_component(cluster, "etcd", OLD)
    assert (failing.running["etcd"].release, failing.member.serves) == (OLD, True)
    assert cluster.host("cp1").spec.restarts == {}


def test_multi_minor_upgrade_is_refused_if_a_later_version_cannot_use_containerd(cluster):
    coordinator, last = cluster.coordinator, "v1.39.0"
    request = upgrade_request(cluster, last)
    for version in (NEW, "v1.37.0", "v1.38.0", last):
        cluster.add_bundle(version, containerd="2.1.4")
    report_runtimes(cluster, ("cp1", "w1"))
    with pytest.raises(Refused, match=f"{last}: w2 .*1.7.24"):
        multi_minor.plan(request, coordinator)
    assert multi_minor.plan(replace(request, ignored_checks=("ContainerdVersion",)), coordinator)
    report_runtimes(cluster, HOSTS)
    assert multi_minor.plan(request, coordinator)
    cluster.add_bundle(last)
    with pytest.raises(Refused, match=last):
        multi_minor.plan(request, coordinator)


def test_the_plan_refuses_1_39_on_containerd_1(cluster):
    coordinator, wanted = cluster.coordinator, upgrade_request(cluster, "v1.39.0")
    for version in ("v1.38.0", wanted.version):
        cluster.add_bundle(version, containerd="2.1.4")
    report_runtimes(cluster, ("cp1", "w1"))
    settings = replace(coordinator.records.require_cluster().cluster, kubernetes_version="v1.38.0")
    coordinator.publisher.update_cluster(cluster=settings)
    cluster.wait(30)
    with pytest.raises(Refused, match=r"w2 .*1\.7\.24"):
        cluster.start("upgrade", wanted, dry_run=True)
    assert multi_minor.plan(replace(wanted, skipped=("w2",)), coordinator)
    assert multi_minor.plan(wanted, coordinator, replace(settings, container_runtime=ContainerRuntime(source="bundle")))
