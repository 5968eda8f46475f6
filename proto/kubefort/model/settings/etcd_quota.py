"""The quota of etcd's database: how it is set, when it leaves headroom, and how far to raise it. Sizes are bytes."""

from msgspec.structs import replace

from kubefort.model.settings.cluster import Cluster, ComponentSettings

MIB = 1 << 20
GIB = 1 << 30

FLAG = "quota-backend-bytes"
VARIABLE = "ETCD_QUOTA_BACKEND_BYTES"
DEFAULT_BYTES = 2 * GIB
ADVISED_MAX_BYTES = 8 * GIB
"""etcd warns of a larger quota (etcd.io, "System limits")."""
MAX_REQUEST_BYTES = 1536 << 10
"""etcd's default limit for one request. etcd raises the alarm as soon as a request would exceed the quota."""
HEADROOM_BYTES = 128 * MIB
"""Enough for the history of a typical cluster between two compactions by the API server."""
DISK_RESERVE_BYTES = 256 * MIB
"""What must stay free on etcd's disk. etcd exits if it cannot allocate a log file of 64 MB."""


def quota_bytes(cluster: Cluster) -> int | None:
    """Return the configured quota of etcd's database. Return None if it is disabled, or is not a decimal number."""
    settings = cluster.component("etcd")
    value = settings.flag(FLAG) or settings.extra_envs.get(VARIABLE)
    if not value or value == "0":
        return DEFAULT_BYTES
    return int(value) if value.isdecimal() else None


def with_quota(settings: ComponentSettings, quota: int) -> ComponentSettings:
    """Return etcd's settings with another quota."""
    # etcd refuses to start with both a flag and its environment variable.
    variables = {name: value for name, value in settings.extra_envs.items() if name != VARIABLE}
    return replace(settings, extra_args={**settings.extra_args, FLAG: str(quota)}, extra_envs=variables)


def has_headroom(db_size: int, quota: int) -> bool:
    """Return whether a database is so far below its quota that Kubernetes can work, and not only for a moment."""
    needed = max(min(quota // 5, HEADROOM_BYTES), MAX_REQUEST_BYTES)
    return quota - db_size > needed


def largest_quota(db_size: int) -> int:
    """Return etcd's advised maximum, or a little more for a database that has reached it and has no other way out."""
    return max(ADVISED_MAX_BYTES, _rounded_up(db_size + GIB // 2))


def suggested_quota(db_size: int, quota: int) -> int:
    """Return a quota that gives a full database headroom: twice the current one, within `largest_quota`."""
    # The write that raises the alarm is still stored, so a full database is often slightly larger than its quota.
    doubled = 2 * quota if has_headroom(db_size, 2 * quota) else 2 * db_size
    return max(quota, min(_rounded_up(doubled), largest_quota(db_size)))


def disk_bytes_needed(db_size: int, quota: int) -> int:
    """Return how much must be free on a member's disk, so that its database can grow to the quota."""
    return max(quota - db_size, 0) + DISK_RESERVE_BYTES


def as_quantity(quota: int) -> str:
    """Return a size as `kfctl etcd defrag --quota` takes it, such as 4Gi or 96Mi."""
    if quota % GIB == 0:
        return f"{quota // GIB}Gi"
    if quota % MIB == 0:
        return f"{quota // MIB}Mi"
    return str(quota)


def _rounded_up(size: int) -> int:
    step = GIB // 2 if size > GIB else 16 * MIB
    return (size + step - 1) // step * step
