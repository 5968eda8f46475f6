"""What must be true before a bundle is used: its architecture, and the preconditions of etcd 3.7."""

import json

import pytest
from kubefort.errors import Refused
from kubefort.model.operations.operation import ComponentUpgradeArguments
from kubefort.model.settings.cluster import ComponentSettings
from msgspec.structs import replace

from tests.explore.bundles import bundle
from tests.explore.rollouts import (
    bootstrap,
    upgrade_arguments,
)
from tests.explore.templates import NEW, OLD, bootstrap_arguments, entries

EXPERIMENTAL = {"etcd": ComponentSettings(extra_args={"experimental-compaction-batch-limit": "500"})}


def for_arm64(directory):
    manifest = directory / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"architecture": "arm64"}))


def refusal(cluster, kind, request):
    with pytest.raises(Refused) as raised:
        cluster.start(kind, request, dry_run=True)
    return raised.value.message


def requests():
    return {"upgrade": upgrade_arguments(), "upgrade-component": ComponentUpgradeArguments(NEW, component="etcd")}


def test_etcd_3_7_needs_3_6_11_first(cluster):
    cluster.add_bundle(OLD, "3.6.10")
    cluster.add_bundle(NEW, "3.7.0")
    for kind, request in requests().items():
        assert "3.6.11" in refusal(cluster, kind, request)
    cluster.add_bundle(OLD, "3.6.11")
    for kind, request in requests().items():
        assert cluster.start(kind, request, dry_run=True).phases


def test_etcd_3_7_takes_no_experimental_flag(simulate):
    cluster, flag = simulate(0, 0), "--experimental-compaction-batch-limit"
    cluster.add_bundle(NEW, "3.7.0")
    arguments = bootstrap_arguments(entries(1, 0), kubernetes_version=NEW, components=EXPERIMENTAL)
    assert flag in refusal(cluster, "bootstrap", arguments)
    bootstrap(cluster, entries(1, 0), components=EXPERIMENTAL)
    for kind, request in requests().items():
        assert flag in refusal(cluster, kind, request)


def test_bundle_for_another_architecture_is_refused(cluster):
    coordinator, foreign = cluster.coordinator, bundle(cluster.directory / "foreign", NEW)
    for_arm64(foreign)
    facts = replace(coordinator.records.require_host("cp1").facts, architecture="x86_64")
    cluster.host("cp1").other_facts["architecture"] = "x86_64"
    coordinator.publisher.update_host("cp1", facts=facts)
    with pytest.raises(Refused):
        cluster.call("AddBundle", directory=str(foreign))
    assert coordinator.bundles.get(NEW).architecture == "amd64"
    coordinator.bundles.add(foreign)
    assert "arm64" in refusal(cluster, "upgrade", upgrade_arguments())


def test_host_of_another_architecture_is_not_enrolled(cluster):
    with pytest.raises(Refused):
        cluster.join("w3", other_facts={"architecture": "aarch64"})
    assert cluster.coordinator.records.host("w3") is None
    cluster.join("w4", other_facts={"architecture": "x86_64"})
    assert cluster.coordinator.records.host("w4") is not None
