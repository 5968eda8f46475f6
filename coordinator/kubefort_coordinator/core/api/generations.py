"""Remember the spec generation that each host has reached, to detect a host that starts from an older disk."""

import asyncio

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.hosts.status import NodeStatus
from kubefort.system import log

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.state.events import BATCH_S

LOG = log.get("fleet")


class ObservedGenerations:
    """Stores the generations in batches, because a change for all hosts would otherwise take one commit for each."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._unsaved: dict[str, int] = {}

    def check(self, host: str, generation: int) -> None:
        """Check the generation in a hello. An agent saves each spec before acting on it, so it never decreases."""
        if host in self._unsaved:
            self._flush()
        reached = self._coordinator.records.require_host(host).observed_generation
        has_spec = generation > 0
        if has_spec and generation < reached:
            message = (
                f"{host} reconnected with an older copy of its disk (generation {generation}, was {reached}). Data "
                "that its pods wrote since then is lost; an etcd member that lost acknowledged writes will be rebuilt"
            )
            self._coordinator.events.warn_rarely(host, "HostGenerationRegressed", message)
            self._coordinator.publisher.update_host(host, observed_generation=generation)

    def record(self, host: str, status: NodeStatus) -> None:
        """Store the generation of a converged node within BATCH_S seconds."""
        if status.converged and self._is_new(host, status.observed_generation):
            if not self._unsaved:
                asyncio.get_running_loop().call_later(BATCH_S, self._flush)
            self._unsaved[host] = status.observed_generation

    def _is_new(self, host: str, generation: int) -> bool:
        """Return whether to store the generation. While a host joins, it changes too often to be worth storing."""
        record = self._coordinator.records.host(host)
        if record is None or not record.joined:
            return False
        return record.observed_generation < generation <= self._coordinator.publisher.generation(host)

    def _flush(self) -> None:
        """Store all unsaved generations in one transaction."""
        records = self._coordinator.records
        unsaved = self._unsaved
        self._unsaved = {}
        try:
            with records.transaction():
                for host, reached in unsaved.items():
                    if self._is_new(host, reached):
                        record = records.require_host(host)
                        records.put_host(msgspec.structs.replace(record, observed_generation=reached))
        except KubefortError as error:  # each host's next status tries again
            LOG.warning("cannot store the generations of hosts", count=len(unsaved), error=error.message)
