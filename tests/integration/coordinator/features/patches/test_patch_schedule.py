"""The daily lookup of patch releases, and the schedule that installs them. The simulated time starts at noon."""

from datetime import datetime

import pytest

from tests.explore import callers
from tests.explore.bundles import bundle
from tests.explore.objects import deployment, pod
from tests.explore.templates import OLD
from tests.support import signing

PATCH, LATER = "v1.35.7", "v1.35.8"
PAGE = "https://dl.k8s.io/release/stable-1.35.txt"
HOUR, DAY = 3600.0, 86400.0
AT_ONCE = {"windows": ["00:00-00:00"], "delayHours": 0}


@pytest.fixture
def cluster(simulate):
    return simulate(1, 2, controllers=("scheduler", "patches"), releases={OLD: "3.6.13"})


@pytest.fixture
def site(cluster):
    outside = cluster.connect_outside()
    outside.publish(PATCH)
    return outside


def configure(cluster, **settings):
    result = cluster.apply(settings)
    assert result.exit_code == 0, result.output


def version(cluster):
    return cluster.coordinator.records.require_cluster().cluster.kubernetes_version


def upgrades(cluster):
    return [operation for operation in cluster.operations if operation.kind == "upgrade"]


def findings(cluster):
    return {finding.reason: finding for finding in callers.overview(cluster).findings if "Patch" in finding.reason}


def wait_for_upgrade(cluster, count=1, within=2 * HOUR):
    cluster.wait_until(lambda: len(upgrades(cluster)) == count, within)
    return cluster.finish(upgrades(cluster)[-1].id)


def test_a_cluster_asks_only_if_it_opts_in_and_then_once_a_day(cluster, site):
    cluster.wait(DAY)
    assert site.requests == []
    configure(cluster, patches={"check": True})
    cluster.wait(HOUR)
    cluster.crash_coordinator()
    cluster.wait(DAY + 2 * HOUR)
    assert site.requests == [PAGE, PAGE]
    status = cluster.kfctl("status")
    assert (status.exit_code, f"Kubernetes {PATCH} is available" in status.output) == (0, True)
    assert (site.downloads, upgrades(cluster)) == ([], [])

    configure(cluster, patches={"check": False})
    cluster.wait(2 * DAY)
    assert (len(site.requests), findings(cluster)) == (2, {})


def test_a_patch_is_installed_in_the_first_window_after_its_delay(cluster, site):
    configure(cluster, patches={"windows": ["02:00-05:00"]})
    began = cluster.now
    cluster.wait(70 * HOUR)
    assert site.downloads == []
    upgrade = wait_for_upgrade(cluster, within=DAY)
    assert (upgrade.status, upgrade.requested_by, version(cluster)) == ("succeeded", "scheduler", PATCH)
    assert 72 * HOUR <= upgrade.created - began < 96 * HOUR
    assert 2 <= datetime.fromtimestamp(upgrade.created).hour < 5
    assert cluster.coordinator.records.require_cluster().upgrade.snapshot
    assert findings(cluster) == {}


def test_a_newer_patch_replaces_the_one_that_waits_and_gets_its_own_delay(cluster, site):
    configure(cluster, patches=AT_ONCE | {"delayHours": 48})
    cluster.wait(HOUR)
    site.publish(LATER)
    cluster.wait(60 * HOUR)
    assert upgrades(cluster) == []
    wait_for_upgrade(cluster, within=DAY)
    assert (site.downloads, version(cluster)) == ([LATER], LATER)


@pytest.mark.parametrize(
    ("content", "is_valid"),
    [
        (b"v1.35.2\n", True),
        (b"v1.35.6", True),
        (b"v1.36.2\n", False),
        (b"v1.26.15\n", False),
        (b"v1.35.7-rc.1\n", False),
        (b"<html>v1.35.7</html>", False),
        (b"", False),
    ],
)
def test_an_older_malformed_or_other_version_changes_nothing(cluster, site, content, is_valid):
    site.pages[PAGE] = content
    configure(cluster, patches=AT_ONCE)
    cluster.wait(HOUR / 2)
    assert (site.requests, site.downloads, upgrades(cluster)) == ([PAGE], [], [])
    assert list(findings(cluster)) == ([] if is_valid else ["PatchCheckFailed"])


def test_a_version_that_cannot_be_downloaded_is_reported_until_the_site_corrects_itself(cluster, site):
    site.pages[PAGE] = b"v1.35.999"
    configure(cluster, patches=AT_ONCE)
    cluster.wait(HOUR)
    assert findings(cluster)["PatchBlocked"].subject == "v1.35.999"
    assert len(site.downloads) <= 2
    site.publish(PATCH)
    wait_for_upgrade(cluster, within=2 * DAY)
    assert (version(cluster), findings(cluster)) == (PATCH, {})


def test_the_schedule_waits_for_a_healthy_cluster(cluster, site):
    cluster.power_off("w2")
    configure(cluster, patches=AT_ONCE)
    cluster.wait(3 * HOUR)
    assert upgrades(cluster) == []
    cluster.power_on("w2")
    assert wait_for_upgrade(cluster).status == "succeeded"


def test_a_download_keeps_the_minor_version_of_etcd(cluster, site):
    site.publish(PATCH, etcd="3.7.5")
    configure(cluster, patches=AT_ONCE)
    cluster.wait_until(lambda: cluster.coordinator.bundles.has(PATCH))
    cluster.simulation.etcd_versions[PATCH] = "3.6.13"
    assert wait_for_upgrade(cluster).status == "succeeded"
    assert cluster.coordinator.bundles.get(PATCH).etcd_version == "3.6.13"


def test_the_schedule_takes_no_step_of_etcd_that_cannot_be_undone(cluster, site):
    cluster.add_bundle(PATCH, etcd="3.7.5")
    configure(cluster, patches=AT_ONCE)
    cluster.wait(HOUR)
    assert upgrades(cluster) == []
    assert "cannot be undone" in findings(cluster)["PatchBlocked"].detail


def test_the_schedule_needs_the_consent_of_a_scheduled_reboot_before_it_starts(cluster, site):
    cluster.api.add(pod("cache", "w2", volumes=[{"name": "data", "emptyDir": {}}]))
    configure(cluster, patches=AT_ONCE)
    cluster.wait(HOUR)
    assert upgrades(cluster) == []
    assert "rebootSchedule.deleteEmptydirData" in findings(cluster)["PatchBlocked"].detail
    configure(cluster, rebootSchedule={"deleteEmptydirData": True})
    assert wait_for_upgrade(cluster).status == "succeeded"


def test_a_resumed_upgrade_follows_corrected_consent(cluster, site):
    configure(cluster, patches=AT_ONCE)
    cluster.wait_until(lambda: upgrades(cluster))
    cluster.api.add(pod("cache", "w2", volumes=[{"name": "data", "emptyDir": {}}]))
    assert cluster.finish("upgrade").status in ("failed", "paused")
    # The file still has the version from before the upgrade, which is only a minimum.
    configure(cluster, kubernetesVersion=OLD, rebootSchedule={"deleteEmptydirData": True})
    assert cluster.resume("upgrade").status == "succeeded"


def test_a_bad_patch_stops_at_one_host_and_is_not_tried_again(cluster, site):
    cluster.api.add(deployment("web"))
    for name in ("w1", "w2"):
        cluster.host(name).bad_releases["kubelet"] = {PATCH}
    kubelet_starts = {name: cluster.host(name).starts["kubelet"] for name in ("w1", "w2")}
    configure(cluster, patches=AT_ONCE)
    assert wait_for_upgrade(cluster).status == "paused"
    assert sum(cluster.host(name).starts["kubelet"] > count for name, count in kubelet_starts.items()) == 1
    site.publish(LATER)
    cluster.wait(2 * DAY)
    assert (len(upgrades(cluster)), "PatchScheduleSuspended" in findings(cluster)) == (1, True)


def test_the_schedule_skips_a_patch_that_was_rolled_back(cluster, site):
    configure(cluster, patches=AT_ONCE)
    wait_for_upgrade(cluster)
    assert cluster.kfctl("upgrade rollback --yes").exit_code == 0
    cluster.wait(2 * DAY)
    assert (version(cluster), "PatchScheduleSuspended" in findings(cluster)) == (OLD, True)
    site.publish(LATER)
    wait_for_upgrade(cluster, count=3, within=2 * DAY)
    assert (version(cluster), findings(cluster)) == (LATER, {})


def test_a_full_version_is_a_minimum_only_with_a_schedule(cluster, site):
    configure(cluster, kubernetesVersion=OLD, patches=AT_ONCE)
    wait_for_upgrade(cluster)
    count = len(cluster.operations)
    configure(cluster, kubernetesVersion=OLD, patches=AT_ONCE)
    assert (len(cluster.operations), version(cluster)) == (count, PATCH)
    assert cluster.apply({"kubernetesVersion": "v1.34.3"}).exit_code == 1
    configure(cluster, patches={"windows": []})
    assert cluster.apply({"kubernetesVersion": OLD}).exit_code == 1


def test_with_trusted_keys_only_a_signed_bundle_is_installed(cluster, site, tmp_path):
    cluster.add_bundle(LATER)
    configure(cluster, trustedKeys=[signing.key_pair(tmp_path / "key")], patches=AT_ONCE | {"check": True})
    cluster.wait(HOUR)
    assert (site.downloads, upgrades(cluster)) == ([], [])
    assert "signed" in findings(cluster)["PatchAvailable"].detail

    cluster.add_bundle(PATCH)
    signed = signing.sign(bundle(tmp_path / "bundle", PATCH), tmp_path / "key")
    cluster.call("AddBundle", directory=str(signed))
    wait_for_upgrade(cluster)
    assert (site.downloads, version(cluster)) == ([], PATCH)
