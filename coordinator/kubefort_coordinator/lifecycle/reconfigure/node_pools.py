"""The part of the configure operation that changes node pools, and moves hosts between them.

Each host's record has its own copy of its pool, which the rollout replaces. So a host that is reverted, skipped or not
reached keeps what it has, and a change of one pool touches the record of no other host.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.node_pools import lasting, node_labels, node_taints
from kubefort.model.operations.operation import ConfigureArguments, NodeChange
from kubefort.model.settings.cluster import WORKER, Cluster, NodePool
from kubefort.model.text import format_names
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.phase import Done, Outcome, Phase
from kubefort_coordinator.core.state.records.changes import HostChanges
from kubefort_coordinator.core.state.records.documents import HostRecord, PoolLeftovers
from kubefort_coordinator.lifecycle.hosts import stored_files
from kubefort_coordinator.lifecycle.hosts.node_labels import apply_label_change
from kubefort_coordinator.lifecycle.nodes.labels import node_write


class NodeChanges(NamedTuple):
    """The changes to the hosts' own labels and taints, by host name."""

    before_rollout: dict[str, NodeChange]
    after_rollout: dict[str, NodeChange]


def with_new_pools(arguments: ConfigureArguments, cluster: Cluster) -> Cluster:
    """Return the cluster with the pools that it has after the change."""
    if arguments.node_pools is None:
        return cluster
    return replace(cluster, node_pools=arguments.node_pools)


def with_affected_hosts(arguments: ConfigureArguments, coordinator: Coordinator) -> ConfigureArguments:
    """Add to `host_pools` the members that stay in their pool but lack its new settings, and update `enrolled`."""
    members = coordinator.hosts.members()
    host_pools = arguments.host_pools
    if arguments.node_pools is not None:
        new = with_new_pools(arguments, coordinator.records.require_cluster().cluster)
        affected = {host.name: host.pool_name for host in members if host.is_behind_pool(new)}
        host_pools = affected | host_pools
    enrolled = {host.name: host.enrolled for host in members if host.name in host_pools}
    return replace(arguments, host_pools=host_pools, enrolled=enrolled)


def wanted_pools(arguments: ConfigureArguments, coordinator: Coordinator) -> dict[str, NodePool | None]:
    """Return the pool that each host of `host_pools` gets. With None, the host leaves its pool."""
    new = with_new_pools(arguments, coordinator.records.require_cluster().cluster)
    return {host: new.node_pool(pool_name) for host, pool_name in arguments.host_pools.items()}


def check(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    """Raise InvalidInput for a move to an unknown pool, and Refused for the removal of a pool that is in use."""
    old = coordinator.records.require_cluster().cluster
    new = with_new_pools(arguments, old)
    for pool in old.node_pools:
        if new.node_pool(pool.name) is None:
            _require_unused(pool.name, arguments, coordinator)
    for host_name, pool_name in arguments.host_pools.items():
        host = coordinator.records.require_host(host_name)
        if pool_name and new.node_pool(pool_name) is None:
            raise InvalidInput(f"{host_name}: unknown pool {pool_name}", "add the pool to nodePools in cluster.yaml")
        if pool_name and host.role != WORKER:
            raise InvalidInput(f"{host_name} is a {host.role} host, and only workers can be in a pool", "omit its pool")


def _require_unused(pool_name: str, arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    """Raise Refused if a host stays in the pool, or if a token for it is still valid."""
    staying = []
    for host in coordinator.records.hosts():
        leaves = arguments.host_pools.get(host.name, pool_name) != pool_name and host.name not in arguments.skipped
        if host.pool_name == pool_name and not leaves:
            staying.append(host.name)
    if staying:
        raise Refused(
            f"cannot remove the pool {pool_name}: it has the hosts {format_names(staying)}",
            'give each another `pool` in cluster.yaml, or `pool: ""`, or remove it with `kfctl node remove HOST`',
        )
    token_ids = [token.id for token in coordinator.tokens.valid() if token.pool == pool_name]
    if token_ids:
        raise Refused(
            f"cannot remove the pool {pool_name}: it has the join tokens {format_names(token_ids)}",
            f"run `kfctl token delete {token_ids[0]}`, and re-run the command",
        )


def warnings(arguments: ConfigureArguments, coordinator: Coordinator) -> list[str]:
    """Return a warning for each pool with files that hosts move into."""
    newcomers_by_pool: dict[str, list[str]] = {}
    for name, pool in wanted_pools(arguments, coordinator).items():
        if pool is not None and pool.files and pool.name != coordinator.records.require_host(name).pool_name:
            newcomers_by_pool.setdefault(pool.name, []).append(name)
    advice = "a host picks its own name, so check the addresses with `kfctl nodes`"
    return [
        f"the files of the pool {pool_name} will go to {format_names(names)}; {advice}"
        for pool_name, names in newcomers_by_pool.items()
    ]


def split_node_changes(arguments: ConfigureArguments, coordinator: Coordinator) -> NodeChanges:
    """Decide when each change of `arguments.nodes` is made.

    A host keeps its own label or taint until it has the pool that replaces it. Otherwise the Node would have neither
    for the length of the rollout, and get the pods that the taint keeps away.
    """
    pools = wanted_pools(arguments, coordinator)
    changes = NodeChanges(before_rollout={}, after_rollout={})
    for name, change in arguments.nodes.items():
        pool = pools.get(name)
        if pool is None:
            changes.before_rollout[name] = change
            continue
        replaced = _removals_replaced_by(pool, change)
        rest = replace(
            change,
            labels={key: value for key, value in change.labels.items() if key not in replaced.labels},
            untaint=tuple(removal for removal in change.untaint if removal not in replaced.untaint),
        )
        if rest != NodeChange():
            changes.before_rollout[name] = rest
        if replaced != NodeChange() and name not in arguments.skipped:
            changes.after_rollout[name] = replaced
    return changes


def _removals_replaced_by(pool: NodePool, change: NodeChange) -> NodeChange:
    """Return the part of a change that removes labels and taints which the pool has too."""
    taints_of_pool = {f"{taint.key}:{taint.effect}" for taint in lasting(pool.taints)}
    return NodeChange(
        labels={key: None for key, value in change.labels.items() if value is None and key in pool.labels},
        untaint=tuple(removal for removal in change.untaint if removal in taints_of_pool),
    )


def record_added_pools(arguments: ConfigureArguments, coordinator: Coordinator) -> None:
    """Record the pools that are new, so that no host is in an unknown pool if the operation stops halfway."""
    cluster = coordinator.records.require_cluster().cluster
    added = [pool for pool in arguments.node_pools or () if cluster.node_pool(pool.name) is None]
    if added:
        coordinator.publisher.update_cluster(cluster=replace(cluster, node_pools=(*cluster.node_pools, *added)))


def host_changes(host: HostRecord, pool: NodePool | None) -> HostChanges:
    """Return the change to a host's record that gives it `pool`, or {} if it has it."""
    if pool == host.pool:
        return {}
    return {"pool": pool, "pool_leftovers": _leftovers(host)}


def _leftovers(host: HostRecord) -> PoolLeftovers:
    """Return what the host's Node may have from its present pool, and from those of unfinished changes."""
    earlier = host.pool_leftovers or PoolLeftovers()
    labels = set(earlier.labels) | set(node_labels(host.pool, {}))
    taints = set(earlier.taints) | {f"{taint.key}:{taint.effect}" for taint in node_taints(host.pool, ())}
    return PoolLeftovers(labels=tuple(sorted(labels)), taints=tuple(sorted(taints)))


def node_change(host: HostRecord, pool: NodePool | None) -> NodeChange:
    """Return the change that gives a host's Node the labels and taints of `pool`, instead of those of earlier pools."""
    leftovers = _leftovers(host)
    wanted_labels = node_labels(pool, host.labels)
    # None removes a label.
    labels = {key: wanted_labels.get(key) for key in (*leftovers.labels, *node_labels(pool, {}))}

    wanted_taints = {f"{taint.key}:{taint.effect}": taint for taint in node_taints(pool, host.taints)}
    taints = tuple(wanted_taints[f"{taint.key}:{taint.effect}"] for taint in node_taints(pool, ()))
    # The host's own taint stays, even if a pool had the same one.
    removed_taints = tuple(name for name in leftovers.taints if name not in wanted_taints)
    return NodeChange(labels=labels, taints=taints, untaint=removed_taints)


def planned_hosts(arguments: ConfigureArguments, coordinator: Coordinator) -> dict[str, HostRecord]:
    """Return, by name, the hosts whose labels, taints or pool the change sets, as their records are afterwards."""
    pools = wanted_pools(with_affected_hosts(arguments, coordinator), coordinator)
    hosts = {}
    for host in coordinator.hosts.members():
        if host.name not in pools and host.name not in arguments.nodes:
            continue
        change = arguments.nodes.get(host.name, NodeChange())
        labels, taints = apply_label_change(host.labels, host.taints, change)
        hosts[host.name] = replace(host, labels=labels, taints=taints, pool=pools.get(host.name, host.pool))
    return hosts


@dataclass(frozen=True)
class RecordPools(Phase):
    """Store the rolled-out pools in the cluster's settings, so that hosts that join later get them too."""

    pools: tuple[NodePool, ...] = ()
    name: ClassVar[str] = "record-pools"
    title: ClassVar[str] = "Record the node pools"

    async def run(self, coordinator: Coordinator) -> Outcome:
        await self._update_nodes_of_rejoining_hosts(coordinator)
        old = coordinator.records.require_cluster().cluster
        kept = self._removed_but_in_use(old, coordinator.records.hosts())
        new = replace(old, node_pools=(*self.pools, *kept))
        with coordinator.publisher.transaction():
            coordinator.publisher.update_cluster(cluster=new)
            for host in coordinator.records.hosts():
                # The rollout covers only members. A host whose join waits for it starts with the new settings.
                if host.joined or host.pool is None:
                    continue
                changes = host_changes(host, new.node_pool(host.pool.name))
                if host.stage == "enrolled":  # it has no Node, or that was updated above
                    changes.pop("pool_leftovers", None)
                coordinator.publisher.update_host(host.name, **changes)
        stored_files.prune(coordinator)
        return Done("\n".join(f"the pool {pool.name} was not removed, because a host has joined it" for pool in kept))

    async def _update_nodes_of_rejoining_hosts(self, coordinator: Coordinator) -> None:
        """Update the Node of each host that has lost its state. Its join only adds labels and taints."""
        new_pools = {pool.name: pool for pool in self.pools}
        for host in coordinator.records.hosts():
            pool = new_pools.get(host.pool_name, host.pool)
            if host.stage != "enrolled" or pool == host.pool:
                continue
            kubernetes = coordinator.kubernetes()
            if await kubernetes.get("Node", host.name) is not None:
                await node_write(host.name, node_change(host, pool)).send(kubernetes)

    def _removed_but_in_use(self, cluster: Cluster, hosts: Iterable[HostRecord]) -> list[NodePool]:
        """Return the pools to remove that a host has entered since the operation was checked."""
        used_names = {host.pool_name for host in hosts}
        staying_names = {pool.name for pool in self.pools}
        return [pool for pool in cluster.node_pools if pool.name in used_names - staying_names]
