"""Apply new Service addresses during a slow pass. They follow pods, so they cannot wait for a download to end."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.system import log

from kubefort_agent.core.components.component import Context
from kubefort_agent.core.reconcile.converge import CLUSTER, converge, record_undo_steps, remove_unwanted
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.features.service_addresses.resources import ServicesConfig, service_addresses
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

INTERVAL_S = 1.0
"""Most passes end sooner, and leave a newer spec to the next pass."""

_log = log.get("reconcile")


class AddressFollower:
    """A context manager around the pass over `spec`. `acted` is set once it has applied a newer spec's addresses."""

    def __init__(self, host: Host, specs: SpecFile, ledger: Ledger, spec: NodeSpec) -> None:
        self._host = host
        self._specs = specs
        self._ledger = ledger
        self._spec = spec
        self.acted = False

    async def __aenter__(self) -> AddressFollower:
        self._task = asyncio.ensure_future(self._follow())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._task.cancel()
        await asyncio.wait({self._task})

    def current(self, resources: Iterable[Resource]) -> Iterator[Resource]:
        """Yield the resources of the pass, except its Service addresses if they are outdated when it gets to them."""
        return (resource for resource in resources if not (self.acted and isinstance(resource, ServicesConfig)))

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            spec = self._specs.spec
            if spec is None or not self._should_apply(spec):
                continue
            self.acted = True
            try:
                if await self._apply(spec):
                    self._spec = spec
            except (KubefortError, OSError) as error:
                _log.warning("cannot apply the Service addresses", error=str(error))

    def _should_apply(self, spec: NodeSpec) -> bool:
        """Return whether `spec` is new, may change the Service addresses, and is for a node that is not paused."""
        if is_paused(spec) or not spec.reaches("node") or CLUSTER not in self._ledger:
            return False
        is_newer = spec is not self._spec
        has_or_had_addresses = bool(spec.service_addresses or self._spec.service_addresses)
        return is_newer and has_or_had_addresses

    async def _apply(self, spec: NodeSpec) -> bool:
        """Converge only the resources for the Service addresses of `spec`. Return whether they are in sync."""
        resources = tuple(service_addresses(Context(spec.running, HostFacts())))
        if not resources:
            # Remove the addresses' configuration, and keep everything else.
            kept_keys = {entry.key for entry in self._ledger.newest_first()} - {ServicesConfig(spec).key}
            await remove_unwanted(self._host, kept_keys, self._ledger, late=False)
        await record_undo_steps(self._host, resources, self._ledger)
        outcome = await converge(
            self._host, resources, self._ledger, lambda _: contextlib.nullcontext(), is_due=lambda _: True, repair=False
        )
        return outcome.in_sync
