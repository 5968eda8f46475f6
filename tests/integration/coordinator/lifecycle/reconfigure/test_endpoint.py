"""Adding, changing and removing the virtual IP and the endpoint with `kfctl apply`."""

import json

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import split_endpoint
from kubefort.model.hosts.status import Check, Facts
from kubefort.model.operations.operation import ConfigureArguments, LoadBalancerArguments, Loss, ResetArguments
from kubefort.model.settings.addons import API_HOST, Addon
from kubefort.model.settings.cluster import VirtualIP
from kubefort_coordinator.core.api import claims, fleet_view
from kubefort_coordinator.core.engine import planner
from kubefort_coordinator.lifecycle.addons import content
from kubefort_coordinator.lifecycle.addons.records import ADDON_TABLE
from kubefort_coordinator.lifecycle.apply import view
from kubefort_coordinator.lifecycle.reconfigure import load_balancer
from kubefort_coordinator.lifecycle.reset import operation as reset
from msgspec.structs import replace

from tests.explore.crashes import Killer
from tests.explore.endpoints import Endpoints
from tests.explore.simulation import VIP
from tests.support.coordinator.kinds import PLANNERS
from tests.support.coordinator.plans import plan, request, succeeds
from tests.support.kfctl.fixes import findings

FIRST, A, B, NAME = "192.0.2.1", VIP, "192.0.2.101", "api.example"


class Site(Endpoints):
    """Asserts that the endpoint of every host works at every moment."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.cluster = cluster
        for host in cluster.hosts:
            host.on_apply = self.assert_endpoints_work

    @property
    def record(self):
        return self.cluster.coordinator.records.require_cluster()

    def specs(self):
        return [host.applied for host in self.cluster.hosts]

    def assert_endpoints_work(self, next_spec):
        for name in {split_endpoint(spec.cluster.endpoint)[0] for spec in (*self.specs(), next_spec)}:
            assert self.serves(name, name), name

    def start(self, **settings):
        cluster, arguments = self.cluster, request(settings, yes=True)
        return cluster.do(lambda: planner.start(PLANNERS["apply"], arguments, cluster.runner, cluster.coordinator))

    def apply(self, status="succeeded", **settings):
        ended = self.cluster.finish(self.start(**settings).operations[0].id)
        assert ended.status == status, ended.error
        assert status != "succeeded" or self.start(**settings).operations == ()
        return ended

    def assert_serves_only(self, endpoint, *vips):
        assert self.serves(endpoint, endpoint)
        for spec in self.specs():
            assert spec.cluster.endpoint == f"{endpoint}:6443"
            assert [vip.address for vip in spec.vips] == (list(vips) if spec.is_control_plane else [])
        maps = {stored["metadata"]["name"]: stored for stored in self.cluster.api.all("configmaps")}
        for name in ("cluster-info", "kube-proxy", "kubeadm-config"):
            assert f"{endpoint}:6443" in json.dumps(maps[name]), name


@pytest.fixture
def site(simulate):
    """A cluster with the virtual IP A."""
    return Site(simulate(3, 1))


@pytest.fixture
def without_vip(simulate):
    return Site(simulate(3, 1, vip=None))


def test_every_host_has_a_working_endpoint_through_all_changes(without_vip):
    site = without_vip
    assert site.record.vip_keys == ()
    ended = site.apply(vip={"address": A})
    site.assert_serves_only(A, A)
    assert all(spec.vip_keys and spec.vip_auth == "enforce" for spec in site.specs() if spec.is_control_plane)
    assert f"https://{A}:6443" in ended.phases[-1].warnings

    received = site.cluster.host("cp2").specs
    received.clear()
    site.apply(vip={"address": B, "vrid": 77})
    site.assert_serves_only(B, B)
    steps = (tuple(vip.vrid for vip in spec.vips) for spec in received)
    assert list(dict.fromkeys(steps)) == [(51,), (51, 77), (77, 51), (77,)]

    site.dns[NAME] = B
    site.apply(endpoint=f"{NAME}:6443")
    site.assert_serves_only(NAME, B)
    site.apply(vip=None, endpoint="")
    site.assert_serves_only(FIRST)


def test_an_address_for_bgp_is_added_changed_and_removed_but_does_not_change_its_mode(without_vip):
    site = without_vip
    bgp = {"localAS": 65010, "peers": [{"address": "192.0.2.253", "as": 65001}]}
    for address in ("198.51.100.1", "198.51.100.2"):
        for operation in site.start(bgp=bgp, vip={"address": address, "mode": "bgp"}).operations:
            site.cluster.wait_until(lambda id=operation.id: site.cluster.operation(id).status != "queued")
            succeeds(site.cluster.finish(operation.id))
        site.assert_serves_only(address, address)
    with pytest.raises(Refused):
        site.start(vip={"address": A, "mode": "layer2"})
    site.apply(vip=None, endpoint="")
    site.apply(vip={"address": A})
    site.assert_serves_only(A, A)


def test_a_change_survives_a_crash_at_every_journal_entry(cluster):
    site, killer = Site(cluster), Killer(cluster)
    # After each crash, the control-plane host reconnects before the workers, which must not be left behind.
    cluster.simulation.on_start.append(lambda _: cluster.later(0, lambda: cluster.start_agent("cp1")))
    ended = succeeds(killer.run(*plan(cluster, {"vip": {"address": B}}).operations[0]))
    assert len(killer.seen) >= 4 * len(ended.phases)
    site.assert_serves_only(B, B)


@pytest.mark.parametrize("then", [A, B, "192.0.2.102"])
def test_any_file_finishes_a_change_that_was_aborted_after_the_switch(cluster, then):
    site, worker = Site(cluster), cluster.host("w1")
    worker.edit_status = lambda spec, status: replace(status, converged=B not in spec.cluster.endpoint)
    site.start(vip={"address": B})
    cluster.wait_until(lambda: site.record.cluster.vip == VirtualIP(B))
    assert cluster.abort().status == "aborted"
    assert site.serves(A, A)
    assert site.serves(B, B)
    worker.edit_status = None
    site.apply(vip={"address": then})
    site.assert_serves_only(then, then)


def test_an_address_is_not_released_while_the_endpoint_resolves_to_it(site):
    site.dns[NAME] = A
    site.apply(endpoint=f"{NAME}:6443")
    site.apply("paused", vip={"address": B})
    assert site.serves(A, NAME)
    assert site.serves(B, NAME)
    site.dns[NAME] = B
    succeeds(site.cluster.resume())
    site.assert_serves_only(NAME, B)


def test_what_cannot_work_is_refused_before_anything_changes(site):
    before = site.record, site.specs()
    for settings, words in (
        ({"vip": {"address": "192.0.2.4"}}, "host w1"),
        ({"vip": {"address": "10.96.0.5"}}, "inside serviceSubnets"),
        ({"vip": {"address": B}, "endpoint": f"{A}:6443"}, f"for {B}:6443"),
        ({"vip": None, "endpoint": f"{A}:6443"}, f"for {FIRST}:6443"),
    ):
        with pytest.raises(InvalidInput, match=words):
            site.start(**settings)
    site.cluster.host("cp3").preflight = (Check("VirtualIP-Address", "error", "is in use"),)
    assert "cp3: [VirtualIP-Address]" in site.apply("failed", vip={"address": B}).error
    for endpoint in (f"{NAME}:6443", f"{B}:6443", f"{A}:443"):
        assert endpoint in site.apply("failed", endpoint=endpoint).error
    assert (site.record, site.specs()) == before
    assert site.start().operations == ()


def test_an_add_on_with_the_api_address_follows_before_the_old_one_is_released(cluster):
    coordinator, addons = cluster.coordinator, (Addon("network", ("a",)), Addon("web", ("b",)))
    coordinator.publisher.update_cluster(cluster=replace(coordinator.records.require_cluster().cluster, addons=addons))
    ADDON_TABLE.put(coordinator.records, replace(content.record_of(coordinator, addons[0]), variables={API_HOST: A}))
    arguments = LoadBalancerArguments("none", "none", vip=VirtualIP(B), previous_vip=VirtualIP(A))
    names = [getattr(phase, "addon", phase.name) for phase in load_balancer.phases(arguments, coordinator)]
    assert names.index("switch-endpoint") < names.index("network") < names.index("stop-old-endpoint")
    assert "web" not in names


def test_a_complete_file_keeps_the_addresses_that_the_api_has_had(cluster):
    site = Site(cluster)
    site.apply(certSans=["own.example"])
    site.apply(vip={"address": B})
    steps = plan(cluster, view.of_cluster(cluster.coordinator) | {"certSans": []})
    assert [replace(step, gate=ConfigureArguments().gate) for _, step in steps.operations] == [
        ConfigureArguments(removed_sans=("own.example",))
    ]
    assert [(A in line, B in line) for line in steps.kept] == [(True, False)]


def test_a_worker_cannot_join_with_a_released_address_that_its_certificate_would_lack(cluster):
    site, records = Site(cluster), cluster.coordinator.records
    site.apply(vip={"address": B})
    worker = replace(records.require_host("w1"), name="w3", address=A, facts=Facts("w3", "3", A))
    verified, signed = (
        replace(site.record, cluster=replace(site.record.cluster, kubelet_serving_certificates=mode))
        for mode in ("verified", "signed")
    )
    with pytest.raises(Refused, match="certSans"):
        claims.check_addresses(verified, worker, records)
    claims.check_addresses(signed, worker, records)
    claims.check_addresses(verified, replace(worker, role="control-plane"), records)


def test_a_disconnected_worker_is_named_and_switches_when_it_returns(cluster):
    Endpoints(cluster)
    cluster.stop_agent("w1")
    ended = succeeds(cluster.run(*plan(cluster, {"vip": {"address": B}}).operations[0]))
    assert any(warning.startswith("w1") and "kube-proxy" in warning for warning in ended.warnings)
    assert cluster.host("w1").applied.cluster.endpoint == f"{A}:6443"
    cluster.start_agent("w1")
    assert cluster.host("w1").applied.cluster.endpoint == f"{B}:6443"


def test_releasing_the_virtual_ip_is_a_loss_and_adding_one_is_not(simulate):
    def losses(cluster):
        arguments = request({"vip": {"address": B}})
        previewed = cluster.do(planner.preview(PLANNERS["apply"], arguments, cluster.runner, cluster.coordinator))
        return [loss.kind for loss in previewed.operations[0].losses]

    assert losses(simulate(3, 1, vip=None)) == []
    assert losses(simulate(3, 1)) == ["service"]


def test_an_endpoint_on_a_removed_host_is_an_error_until_it_is_changed(without_vip):
    site, cluster = without_vip, without_vip.cluster

    def errors():
        found = findings(fleet_view.without_hosts(cluster.coordinator, ()))
        return [finding.severity for finding in found if finding.reason == "EndpointRemoved"]

    site.apply(endpoint="192.0.2.2:6443")
    for host in cluster.hosts:
        host.on_apply = None
    removal = ResetArguments("cp2", force=True)
    warnings = cluster.do(reset.live_warnings(removal, cluster.coordinator))
    assert [warning.kind for warning in warnings if isinstance(warning, Loss)] == ["service"]
    succeeds(cluster.run("reset", removal))
    assert errors() == ["error"]
    site.apply(endpoint="")
    assert (errors(), site.record.cluster.endpoint) == ([], f"{FIRST}:6443")
