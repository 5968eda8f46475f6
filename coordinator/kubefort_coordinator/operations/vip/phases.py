"""Phases that move the virtual IP and rotate the key that authenticates its VRRP advertisements."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import Refused
from kubefort.model.spec import VipKey
from kubefort.model.vip import VipStatus

from kubefort_coordinator.cluster import vip
from kubefort_coordinator.cluster.health.host_health import not_converged
from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase, Wait, wait_for_all


@dataclass(frozen=True)
class MoveVirtualIP(Phase):
    """Make the host preempt: it adds the address first, and the old holder releases it on the next advertisement."""

    name: ClassVar[str] = "move-vip"
    deadline: ClassVar[float] = 120.0

    @property
    def title(self) -> str:
        return f"Move the virtual IP to {self.host or 'the next eligible host'}"

    async def run(self, coordinator: Coordinator) -> Outcome:
        target = self.host or coordinator.records.require_cluster().vip_holder or vip.successor(coordinator)
        if not target:
            raise Refused("no other host is eligible for the virtual IP", "run `kfctl vip status` to see why")
        held = vip.holders(coordinator)
        if held == [target]:
            return DONE
        coordinator.publisher.update_cluster(vip_holder=target)
        if target in held:
            return Wait(f"{' and '.join(each for each in held if each != target)} to release the virtual IP", 1.0)
        return Wait(vip.blocker(coordinator, target) or f"{target} to take the virtual IP", 1.0)


@dataclass(frozen=True)
class AcceptNewKey(Phase):
    """Distribute the new key before any host uses it. If it is the first key, advertisements stay unsigned for now."""

    name: ClassVar[str] = "accept-new-key"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Distribute the new VRRP key to every control-plane host"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        keys, sent = record.vip_keys, vip.send_key(record.vip_keys, record.vip_send_key)
        if not keys:
            key = VipKey(1, coordinator.pki.ensure_vip_key(1))
            coordinator.publisher.update_cluster(vip_keys=(key,), vip_send_key=key.id, vip_auth="receive-only")
        elif keys[-1].id == sent and record.vip_auth != "receive-only":
            id = vip.free_key_id(keys)
            key = VipKey(id, coordinator.pki.ensure_vip_key(id))
            coordinator.publisher.update_cluster(vip_keys=(*keys, key), vip_send_key=sent)
        newest = coordinator.records.require_cluster().vip_keys[-1].id
        return _wait_for_candidates(coordinator, lambda status: newest in status.auth_key_ids, f"accept key {newest}")


@dataclass(frozen=True)
class SendNewKey(Phase):
    """Sign advertisements with the new key on every host. Both keys are still accepted."""

    name: ClassVar[str] = "send-new-key"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Sign VRRP advertisements with the new key"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        newest = record.vip_keys[-1].id
        auth = "permissive" if record.vip_auth == "receive-only" else record.vip_auth
        coordinator.publisher.update_cluster(vip_send_key=newest, vip_auth=auth)
        return _wait_for_candidates(
            coordinator, lambda status: status.auth_send_key_id == newest, f"sign with key {newest}"
        )


@dataclass(frozen=True)
class DropOldKeys(Phase):
    """Accept only advertisements that are signed with the new key."""

    name: ClassVar[str] = "drop-old-keys"
    deadline: ClassVar[float] = 300.0

    @property
    def title(self) -> str:
        return "Remove the old VRRP keys"

    async def run(self, coordinator: Coordinator) -> Outcome:
        record = coordinator.records.require_cluster()
        newest = record.vip_keys[-1]
        coordinator.publisher.update_cluster(vip_keys=(newest,), vip_send_key=newest.id, vip_auth="enforce")
        outcome = _wait_for_candidates(
            coordinator,
            lambda status: status.auth_mode == "enforce" and status.auth_key_ids == (newest.id,),
            f"accept only key {newest.id}",
        )
        if outcome is DONE:
            coordinator.pki.prune_vip_keys(newest.id)
            coordinator.publisher.update_cluster(vip_rotated=coordinator.clock())
            coordinator.events.record("", "VipKeyRotated", f"VRRP advertisements are now signed with key {newest.id}")
        return outcome


def _wait_for_candidates(coordinator: Coordinator, ready: Callable[[VipStatus], bool], what: str) -> Outcome:
    """Wait until `ready` is true for every host that can hold the virtual IP. `what` completes "waiting for X to"."""

    def waited_for(name: str) -> str:
        if wait := not_converged(coordinator, name):
            return wait
        status = vip.reported(coordinator, name)
        if status is None:
            return f"kubefort-vip on {name} to respond"
        return "" if ready(status) else f"kubefort-vip on {name} to {what}"

    return wait_for_all([waited_for(each.name) for each in vip.candidates(coordinator)])
