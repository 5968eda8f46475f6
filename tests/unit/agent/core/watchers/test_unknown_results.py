"""What a failed watcher knew becomes unknown, and never healthy."""

import pytest
from kubefort.model.hosts.status import BgpStatus, CertificateState, Condition, ServiceAddressStatus
from kubefort.model.network.bgp import Bgp, BgpPeer
from kubefort.model.settings.cluster import VirtualIP
from kubefort_agent.core.components.probes import Probe
from kubefort_agent.core.reconcile.converge import Outcome
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.watchers import conditions
from kubefort_agent.core.watchers.watcher import Scope
from kubefort_agent.features.registry import WATCHERS
from kubefort_agent.system import Host

from tests.support.agent.specs import make_cluster, make_spec


def test_good_results_are_withdrawn(host: Host) -> None:
    spec = make_spec(make_cluster(vip=VirtualIP("192.0.2.100"), bgp=Bgp(65010, (BgpPeer("192.0.2.254", 65000),))))
    report = StatusReporter("cp1", host.root)
    report.publish(vip={"holder": True}, bgp=BgpStatus(), checks=(), service_addresses=ServiceAddressStatus())
    report.publish(certificates=(CertificateState("ca", "", "", 0.0, 1.0),))
    for kind in WATCHERS:
        kind(Scope(host, report, lambda: spec)).forget()
    status = report.status()
    assert (status.vip, status.vip_unknown, status.bgp) == ({}, True, BgpStatus(unknown=True))
    assert (status.checks, status.service_addresses, status.certificates) == (None, None, ())


async def test_components_are_not_healthy_after_a_change_until_they_are_probed(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conditions, "WAIT_S", 0.0)
    report, probes = StatusReporter("cp1", host.root), (Probe("etcd", ""), Probe("kubelet", ""))
    report.conditions([Condition("etcd", True), Condition("kubelet", False)])
    await conditions.ConditionWatcher(Scope(host, report, make_spec, lambda _: probes)).expect(
        make_spec(), Outcome(), lambda: False
    )
    assert [(each.ok, each.unknown) for each in report.status().conditions] == [(False, True), (False, False)]
