"""The interface between the core and a feature. CONTRIBUTING.md shows how to add a feature.

A feature subclasses Feature, and overrides what it needs. It keeps its records in a Table (core.state.records.table),
and what it has only observed in `coordinator.memory`.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from kubefort.model.document import Document
from kubefort.model.operations.operation import Loss
from kubefort.model.reports.health import Finding
from kubefort.model.reports.overview import HostOverview, Overview

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.core.engine.controller import Controller
from kubefort_coordinator.core.engine.operation import Kinds, OperationType
from kubefort_coordinator.core.engine.phase import Phase
from kubefort_coordinator.core.engine.planner import Planner
from kubefort_coordinator.core.engine.runner import Runner
from kubefort_coordinator.core.hooks import Absence, Event, OutageTask, PlannedDrain, Point, Request, Step
from kubefort_coordinator.core.state.records.documents import HostRecord

Due = Callable[[Coordinator], Awaitable[Document | None]]
"""Returns the arguments of an operation if it is due, and otherwise None."""


class Feature:
    """What a feature adds to the core. By default, that is nothing.

    Attributes:
        operations, planners: The kinds of request that it handles.
        schedule: The name of an operation → when it starts by itself.
        controllers: Its background work.
        outage_tasks: Each makes some work for the time without a leader, given the state directory and `absence`.
        disconnecting_phases: The names of its phases in which agents disconnect on purpose, which is then no error.
    """

    operations: Sequence[OperationType[Any]] = ()
    planners: Sequence[Planner[Any]] = ()
    schedule: Mapping[str, Due] = {}
    controllers: Sequence[type[Controller]] = ()
    outage_tasks: Sequence[Callable[[Path, Callable[[HostRecord], Absence]], OutageTask]] = ()
    disconnecting_phases: Sequence[str] = ()

    def calls(self, coordinator: Coordinator, runner: Runner) -> Mapping[str, Callable[..., Any]]:
        """Return the RPCs of ControlService that it answers, by name. The core authorizes and audits each call."""
        return {}

    def check(self, coordinator: Coordinator, request: Request) -> None:
        """Raise Refused or InvalidInput if the core must not accept a request. Change nothing."""

    def phases(self, coordinator: Coordinator, point: Point) -> Iterable[Phase]:
        """Return the phases to insert at this point of an operation."""
        return ()

    async def prepare(self, coordinator: Coordinator, step: Step) -> str | None:
        """Do what must precede a step of the core. Return what to wait for, or None. It is called repeatedly."""
        return None

    async def blockers(self, coordinator: Coordinator, drain: PlannedDrain) -> Sequence[str | Loss]:
        """Return what will stop or delay these drains, as warnings of a plan, and their losses. Change nothing."""
        return ()

    def notice(self, coordinator: Coordinator, event: Event) -> None:
        """Follow what has happened. Writes are part of the caller's transaction, if it has one."""

    def absence(self, host: HostRecord, known: Absence) -> Absence:
        """Return `known` with what the feature is doing to the host."""
        return known

    def describe_cluster(self, coordinator: Coordinator, overview: Overview) -> Overview:
        """Return the overview with the feature's own fields, and with its findings about the cluster in `findings`."""
        return overview

    def describe_hosts(self, coordinator: Coordinator, hosts: Sequence[HostRecord]) -> Mapping[str, Mapping[str, Any]]:
        """Return host name → the feature's own fields of HostOverview, for the hosts that have any."""
        return {}

    def examine_host(self, host: HostOverview, now: float, problems: Sequence[Finding]) -> Sequence[Finding]:
        """Return the findings about a host, with the feature's own. They are cached until the host changes."""
        return problems

    def describe_bundles(self, coordinator: Coordinator) -> Mapping[str, Sequence[str]]:
        """Return a bundle's version → why the bundle is kept, for `kfctl bundle list`."""
        return {}

    def service_problems(self, coordinator: Coordinator) -> Iterable[Finding]:
        """Return every problem of a Service, for the metrics. The overview has only the first few."""
        return ()

    async def findings(self, coordinator: Coordinator, hosts: Collection[str]) -> Sequence[Finding]:
        """Return what only `kfctl doctor` checks, for these hosts."""
        return ()

    async def file(self, coordinator: Coordinator, host: str, sha256: str, cleanup: AsyncExitStack) -> Path | None:
        """Return the file with this checksum for a host to download, or None. Raise Refused if it may not have it."""
        return None


class _InstalledFeatures:
    """The features of one coordinator. They are in its memory, because features depend on the Coordinator class."""

    def __init__(self) -> None:
        self.features: Sequence[Feature] = ()


def install(coordinator: Coordinator, features: Sequence[Feature]) -> None:
    """Set the features of a new coordinator, in the order in which the core calls them."""
    coordinator.memory(_InstalledFeatures).features = features


def installed_features(coordinator: Coordinator) -> Sequence[Feature]:
    """Return the features of a coordinator. It has none until `install` is called."""
    return coordinator.memory(_InstalledFeatures).features


def operation_types(features: Iterable[Feature]) -> Kinds:
    """Return the operation types of these features, by name."""
    return {kind.name: kind for feature in features for kind in feature.operations}


def planners(features: Iterable[Feature]) -> Mapping[str, Planner[Any]]:
    """Return the planners of these features, by name."""
    return {planner.name: planner for feature in features for planner in feature.planners}


def check(coordinator: Coordinator, request: Request) -> None:
    """Raise Refused or InvalidInput if any feature rejects the request."""
    for feature in installed_features(coordinator):
        feature.check(coordinator, request)


def phases(coordinator: Coordinator, point: Point) -> tuple[Phase, ...]:
    """Return the phases that the features insert at this point of an operation."""
    inserted: list[Phase] = []
    for feature in installed_features(coordinator):
        inserted.extend(feature.phases(coordinator, point))
    return tuple(inserted)


async def prepare(coordinator: Coordinator, step: Step) -> str | None:
    """Let the features prepare a step, in order. Return what the first one waits for, or None if all are ready."""
    for feature in installed_features(coordinator):
        if waiting_for := await feature.prepare(coordinator, step):
            return waiting_for
    return None


async def blockers(coordinator: Coordinator, drain: PlannedDrain) -> tuple[str | Loss, ...]:
    """Return the warnings and losses that the features foresee for these drains."""
    warnings_and_losses: list[str | Loss] = []
    for feature in installed_features(coordinator):
        warnings_and_losses.extend(await feature.blockers(coordinator, drain))
    return tuple(warnings_and_losses)


def notice(coordinator: Coordinator, event: Event) -> None:
    """Tell every feature about an event."""
    for feature in installed_features(coordinator):
        feature.notice(coordinator, event)


def absence(coordinator: Coordinator, host: HostRecord) -> Absence:
    """Return what the features are doing to a host."""
    return absence_by(installed_features(coordinator), host)


def absence_by(features: Iterable[Feature], host: HostRecord) -> Absence:
    known = Absence()
    for feature in features:
        known = feature.absence(host, known)
    return known
