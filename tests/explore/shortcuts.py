"""What the simulator replaces in the product only to save CPU time, by dotted name."""

import functools
import hashlib
import math
import pickle
from typing import Any

import msgspec
from kubefort.config import kubectl_yaml
from kubefort.model import bounds, document
from kubefort.model.hosts.status import NodeStatus
from kubefort_coordinator.core.desired.credentials import ClientPems

_real_dump, _real_bounded = kubectl_yaml.dump, bounds.bounded
_within_bounds: set[bytes] = set()


@functools.lru_cache(64)
def _dump(pickled: bytes, **options: Any) -> Any:
    return _real_dump(pickle.loads(pickled), **options)


def _bounded(value: Any, *limits: Any, **options: Any) -> Any:
    """Check a status only once, although an agent repeats it with another time every ten seconds."""
    if not isinstance(value, NodeStatus):
        return _real_bounded(value, *limits, **options)
    timeless = msgspec.structs.replace(value, facts=msgspec.structs.replace(value.facts, time=0.0))
    key = hashlib.sha256(document.encode(timeless) + repr((limits[0], limits[2:], options)).encode()).digest()
    if key in _within_bounds and math.isfinite(value.facts.time):
        return value
    result = _real_bounded(value, *limits, **options)
    if result == value:
        _within_bounds.add(key)
    return result


SHORTCUTS: dict[str, Any] = {
    # These take most of the time, and decide nothing here.
    "kubefort.model.bounds.bounded": _bounded,
    "kubefort.config.kubectl_yaml.dump": lambda value, **options: _dump(pickle.dumps(value), **options),
    "kubefort_coordinator.core.desired.credentials.VersionedCredentials.client_tls": lambda *_: ClientPems(
        b"", b"", b""
    ),
    "kubefort_coordinator.core.util.memory.trim": bool,
    "kubefort_coordinator.lifecycle.replication.leadership.POLL_INTERVAL_S": 2.0,
    "kubefort_coordinator.core.engine.controller.Controller.deadline_s": None,  # the simulated clock jumps
    "kubefort_coordinator.lifecycle.upgrade.cluster_phases.SNAPSHOT_COUNT": 1,
}
FOR_LONG_RUNS: dict[str, Any] = {
    # Days pass sooner without these bounds, and if these controllers run less often.
    "kubefort.model.bounds.bounded": lambda value, *_: value,
    "kubefort_coordinator.lifecycle.address_changes.controller.HostAddresses.delay_s": 240.0,
    "kubefort_coordinator.lifecycle.address_changes.controller.HostAddresses.interval_s": 240.0,
    "kubefort_coordinator.lifecycle.health.applications.READ_S": 86400.0,
    "kubefort_coordinator.lifecycle.health.applications.MIN_PAUSE_S": 60.0,
    "kubefort_coordinator.features.host_failure.cluster_dns.ClusterDns.delay_s": 240.0,
    "kubefort_coordinator.features.host_failure.cluster_dns.ClusterDns.interval_s": 240.0,
}
