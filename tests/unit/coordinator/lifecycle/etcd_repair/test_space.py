"""Which command `kfctl doctor` names for a full etcd."""

from kubefort.errors import Unavailable
from kubefort.etcd import rpc_pb2
from kubefort.model.reports.etcd_status import EtcdMember
from kubefort.model.settings.etcd_quota import GIB
from kubefort_coordinator.core.clients.etcd.client import EtcdClient
from kubefort_coordinator.lifecycle.etcd_repair import contents, space
from kubefort_coordinator.lifecycle.etcd_repair.contents import KindSize

FULL = [EtcdMember(name, name, version="3.5.16", db_size=2 * GIB, full=True) for name in ("cp1", "cp2", "cp3")]
RAISE = ("kfctl", "etcd", "defrag", "--quota", "4Gi")
EVENT = b"/registry/events/default/one"
WIDGET = b"/registry/example.com/widgets/default/one"


class SlowEtcd(EtcdClient):
    """An etcd with one event and one widget, which is too slow to send the widget's value."""

    def __init__(self) -> None:
        pass

    async def page(self, first: bytes, end: bytes, *, limit: int, keys_only: bool = False) -> rpc_pb2.RangeResponse:
        keys = [key for key in (EVENT, WIDGET) if first <= key < end]
        if WIDGET in keys and not keys_only:
            raise Unavailable("etcd did not respond")
        return rpc_pb2.RangeResponse(kvs=[rpc_pb2.KeyValue(key=key) for key in keys[:limit]], count=len(keys))


async def test_a_kind_that_could_not_be_read_is_not_taken_for_old_revisions() -> None:
    kinds = await contents.largest_kinds(SlowEtcd())
    finding = space.finding(FULL, kinds, quota=2 * GIB, highest_quota=2 * GIB)
    assert [fix.arguments for fix in finding.fixes] == [RAISE]
    assert finding.detail == "the largest kinds are events (0.0 MiB in 1 key); some kinds could not be read"


def test_old_revisions_need_no_higher_quota() -> None:
    finding = space.finding(FULL, [KindSize("events", 1000, 1)], quota=2 * GIB, highest_quota=2 * GIB)
    assert [fix.arguments for fix in finding.fixes] == [("kfctl", "etcd", "defrag")]


def test_a_member_that_does_not_respond_comes_before_the_command_that_it_would_block() -> None:
    members = [*FULL[:2], EtcdMember("cp3", "cp3", problem="no response")]
    finding = space.finding(members, [KindSize("widgets", 2 * GIB, 1)], quota=2 * GIB, highest_quota=2 * GIB)
    assert [(fix.kind, fix.arguments) for fix in finding.fixes] == [("by-hand", ()), ("run", RAISE)]
    assert "cp3" in finding.fixes[0].description
