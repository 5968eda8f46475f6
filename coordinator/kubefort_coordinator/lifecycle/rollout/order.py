"""The order in which a rollout visits hosts."""

from collections.abc import Collection, Iterable, Sequence

from kubefort.model.settings.cluster import CONTROL_PLANE

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.lifecycle.hosts.etcd_members import has_exited
from kubefort_coordinator.lifecycle.hosts.vip import holders


def rollout_order(coordinator: Coordinator, hosts: Iterable[str], first: Collection[str] = ()) -> tuple[str, ...]:
    """Return `hosts` without duplicates: control-plane hosts, then workers, otherwise in the order given.

    The VIP holder is the last control-plane host, so that the address moves only once. Hosts in `first` go before the
    others of their role, even if they hold the VIP. The VIP moves during a rollout, so an operation must journal the
    result instead of calling this again. Raises Refused if a host is unknown.
    """
    vip_holders = holders(coordinator)

    def rank(name: str) -> tuple[bool, ...]:
        is_worker = coordinator.records.require_host(name).role != CONTROL_PLANE
        # No other etcd member may stop while one is down, so the change that repairs it must reach it first.
        can_wait = not has_exited(coordinator, name)
        return is_worker, can_wait, name not in first, name in vip_holders  # False sorts first

    return tuple(sorted(dict.fromkeys(hosts), key=rank))


def in_journalled_order(hosts: Iterable[str], order: Sequence[str]) -> tuple[str, ...]:
    """Sort `hosts` by an `order` that was journalled earlier. Hosts that have joined since then go last."""
    position = {name: index for index, name in enumerate(order)}
    return tuple(sorted(hosts, key=lambda name: position.get(name, len(order))))
