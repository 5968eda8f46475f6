"""A phase that comes before etcd 3.6."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import ClassVar

from kubefort_coordinator.context import Coordinator
from kubefort_coordinator.engine.phase import DONE, Outcome, Phase

SNAPSHOT_COUNT = 10_000
AT_ONCE = 32


@dataclass(frozen=True)
class AdvanceEtcdSnapshot(Phase):
    """A member that starts replays its log since its last snapshot. Each health check of 3.4 left a request of API v2
    there, at which 3.6 panics ("detected disallowed v2 WAL").

    No call asks for such a snapshot, so the log gets as many entries as bring one about; they change no data.
    """

    name: ClassVar[str] = "advance-etcd-snapshot"

    @property
    def title(self) -> str:
        return "Let etcd leave behind what 3.6 cannot replay of its log"

    async def run(self, coordinator: Coordinator) -> Outcome:
        flags = coordinator.records.require_cluster().cluster.component("etcd").extra_args
        count = int(flags.get("snapshot-count", SNAPSHOT_COUNT))
        async with coordinator.etcd() as etcd:
            states = [await etcd.status(url) for member in await etcd.members() for url in member.client_urls[:1]]
            if any(each.version.startswith("3.5.") for each in states):
                for _ in range(count // AT_ONCE + 1):
                    await asyncio.gather(*(etcd.full_members() for _ in range(AT_ONCE)))  # alarms are read by Raft
        return DONE


def before_etcd(old: str, new: str) -> tuple[Phase, ...]:
    """What is to be done before the first member goes from the one version to the other."""
    return (AdvanceEtcdSnapshot(),) if old.startswith("3.5.") and new.startswith("3.6.") else ()
