"""Example status documents of kubefort-vip, for tests of the code that reads them."""

import msgspec
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.network.vip import HealthStatus, VipStatus
from kubefort_agent.features.virtual_ip.resources import vip_file

BACKUP = VipStatus(
    state="backup",
    holder=False,
    reason="started, listening for a master",
    since_s=200,
    interface="eth0",
    addresses=("10.0.0.100/32",),
    vrid=51,
    version=3,
    priority=253,
    effective_priority=253,
    interval_ms=100,
    active="10.0.0.1",
    transitions=1,
    sent=0,
    received=2000,
    lost=3,
    rejected={},
    peers=(),
    auth_mode="enforce",
    auth_send_key_id=2,
    auth_key_ids=(2,),
    health=HealthStatus(healthy=True, reason="HTTP 200"),
)
ACTIVE = msgspec.structs.replace(
    BACKUP,
    state="active",
    holder=True,
    priority=254,
    effective_priority=254,
    reason="no advertisement from a master for 302 ms",
)


def serving(spec: NodeSpec, *, holder: bool) -> VipStatus:
    """Return the status of a router that has loaded the addresses and VRRP settings of `spec`."""
    status = ACTIVE if holder else BACKUP
    if not spec.vips:
        return status
    if not spec.runs_vrrp:
        return msgspec.structs.replace(
            BACKUP if spec.vip_leaving else ACTIVE,
            addresses=tuple(each.address for each in spec.vips),
            preference="" if spec.vip_leaving else "normal",
            vrid=0,
            interval_ms=0,
        )
    file = vip_file(spec, spec.vips[0], "eth0", {})
    names = ("addresses", "vrid", "other_vrids", "interval_ms")
    return msgspec.structs.replace(status, **{name: getattr(file, name) for name in names})
