"""Provide a reconciler with a desired state that tests can change."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import Cluster
from kubefort_agent.core.reconcile.ledger import Ledger
from kubefort_agent.core.reconcile.reconciler import Desired, Reconciler
from kubefort_agent.core.reconcile.report import StatusReporter
from kubefort_agent.core.reconcile.spec_file import SpecFile
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import File
from kubefort_agent.desired import DESIRED
from kubefort_agent.system import Host
from kubefort_agent.system.facts import HostFacts

SPEC = NodeSpec(1, Cluster("v1.36.2"), Node("n1", "192.0.2.1", "worker"), "prepared")


@dataclass(frozen=True)
class Broken(Resource):
    check_interval_s = 0.0
    key: str = "broken"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return ("broken: is broken",)

    async def apply(self, host: Host) -> None:
        raise KubefortError("it cannot be repaired")


def only(resources: Callable[[NodeSpec, HostFacts], tuple[Resource, ...]]) -> Desired:
    """Return a desired state with these resources and no probes."""
    return replace(DESIRED, resources=resources, probes=lambda _: ())


class Wanted:
    """A desired state that tests change."""

    def __init__(self, *resources: Resource) -> None:
        self.list: tuple[Resource, ...] = resources

    def resources(self, spec: NodeSpec, facts: HostFacts) -> tuple[Resource, ...]:
        return self.list


class Life:
    """A reconciler that can be killed and started again."""

    def __init__(self, host: Host, wanted: Wanted) -> None:
        self.host, self.wanted = host, wanted
        self.checks: tuple[Check, ...] = ()
        self.checked = 0
        self.start()

    def start(self) -> None:
        self.specs = SpecFile(self.host.path("/var/lib/kubefort/spec.json"))
        self.ledger = Ledger(self.host.path("/var/lib/kubefort/owned.json"), DESIRED.undo_steps)
        self.report = StatusReporter("n1", self.host.root)
        wanted = only(lambda spec, facts: self.wanted.resources(spec, facts))
        self.reconciler = Reconciler(
            self.host,
            self.specs,
            self.ledger,
            desired=wanted,
            preflight=self.preflight,
            report=self.report,
            after_pass=lambda *_: asyncio.sleep(0),
        )

    async def preflight(self, host: Host, spec: NodeSpec) -> tuple[Check, ...]:
        self.checked += 1
        return self.checks

    async def cycle(self, spec: NodeSpec | None = None) -> bool:
        if spec is not None:
            self.reconciler.accept(spec, "n1")
        return await self.reconciler.cycle()

    def events(self) -> list[str]:
        return [event.reason for event in self.report.events]


class Eager(File):
    check_interval_s = 0.0


def file(name: str, text: str = "ours") -> File:
    return Eager(Path(f"/etc/{name}"), text.encode())


def stage(**changes: object) -> NodeSpec:
    return msgspec.structs.replace(SPEC, **changes)
