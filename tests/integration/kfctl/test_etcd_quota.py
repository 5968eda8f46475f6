"""`kfctl etcd defrag --quota` with a single coordinator."""

import asyncio

import pytest
from kfctl.actions.recovery.full_etcd import QuotaRaise
from kfctl.cli import contexts
from kfctl.local import this_host
from kubefort.errors import Refused
from kubefort.model.settings import etcd_quota
from kubefort.model.settings.cluster import ComponentSettings
from kubefort.model.settings.etcd_quota import GIB
from msgspec.structs import replace


@pytest.fixture(params=["host", "laptop"])
def machine(request, tmp_path, monkeypatch):
    """Run the command as root on a host of the cluster, or with a context."""
    if request.param == "host":
        monkeypatch.setattr(this_host, "require_root", lambda command: None)
    else:
        chosen = contexts.ChosenConfig(tmp_path / "kfctl.json", "prod", is_remote=True)
        monkeypatch.setattr(contexts, "current", lambda: chosen)


@pytest.mark.usefixtures("machine")
def test_the_quota_is_raised_once_by_two_commands_and_again_after_a_lowering(simulate):
    def quotas():
        return [etcd_quota.quota_bytes(host.applied.cluster) for host in planes]

    def note_quotas(member, rpc, request):
        if rpc == "Alarm" and request.action == request.DEACTIVATE:
            quotas_without_alarm.append(quotas())

    def raise_quota(quota, **options):
        return QuotaRaise(cluster.admin_config, quota, 600.0, "text", **options).run()

    cluster = simulate(3, 2)
    planes, etcd, records, quotas_without_alarm = cluster.hosts[:3], cluster.etcd, cluster.coordinator.records, []
    for host in planes:
        host.edit_status = lambda spec, status: replace(status, etcd_free_mib=5000)
        host.member.size = host.member.size_in_use = 2 * GIB
    etcd.alarms, etcd.intercept = [(etcd.leader, "NOSPACE")], note_quotas
    cluster.wait()

    with pytest.raises(Refused, match="5000 MiB free"):
        cluster.do(raise_quota(8 * GIB))
    cluster.do(raise_quota(4 * GIB, dry_run=True))
    assert quotas() == [2 * GIB] * 3

    cluster.do(lambda: asyncio.gather(raise_quota(4 * GIB), raise_quota(4 * GIB)))
    assert (etcd.alarms, quotas_without_alarm) == ([], [[4 * GIB] * 3])
    assert etcd_quota.quota_bytes(records.require_cluster().cluster) == 4 * GIB
    assert not any(host.settings for host in records.hosts())
    assert [state.status for state in cluster.operations if state.kind == "configure"] == ["succeeded"]

    # An outdated cluster.yaml lowers the quota again. Its rollout stops at the first member, which is then full.
    cluster.coordinator.publisher.update_host(
        "cp1", settings={"etcd": etcd_quota.with_quota(ComponentSettings(), 2 * GIB)}
    )
    cluster.wait(10)
    etcd.alarms = [(etcd.leader, "NOSPACE")]
    cluster.do(raise_quota(4 * GIB))
    assert (etcd.alarms, quotas()) == ([], [4 * GIB] * 3)
    assert not any(host.settings for host in records.hosts())
