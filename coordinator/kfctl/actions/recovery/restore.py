"""`kfctl restore`: look, decide, ask and act, until nothing is left to restore.

Each step follows from the facts alone, so a second run continues where an interrupted one stopped.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import click
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.document import Document
from kubefort.model.operations.etcd_operation import RestoreArguments
from kubefort.model.operations.operation import ConfirmRestoreArguments, ForceSyncArguments
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.overview import Overview
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.text import printable_lines
from kubefort.system import paths

from kfctl.actions.operation import follow_queue
from kfctl.actions.recovery import backup, leaderless, restore_cluster, restore_facts
from kfctl.actions.recovery.cluster_view import ClusterView
from kfctl.actions.recovery.restore_cluster import RestoreOptions
from kfctl.actions.recovery.restore_decision import (
    Facts,
    RestoreChoices,
    RestoreRefusal,
    RestoreStep,
    Served,
    Unserved,
    decide,
    found,
    listed,
)
from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client, connect
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, disks, probes, this_host
from kfctl.output.progress import reporter

AGENTS_S = 300.0
"""How long agents may need to find a coordinator at another address, after trying the hosts that are lost."""


@dataclass
class RestoreCommand:
    """One run of the command. Call `run` outside the event loop, because a step may download a bundle."""

    request: RestoreChoices
    options: RestoreOptions
    sources: Sources
    timeout: float
    output: Output
    yes: bool
    dry_run: bool
    _done: list[RestoreStep] = field(default_factory=list)
    _is_claimed: bool = False
    _only_reads: bool = False
    _cleanup: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def run(self) -> None:
        """Take every step that is needed. Raises Refused if the operator must act or decide first."""
        with self._cleanup:
            while True:
                facts = asyncio.run(self._look())
                step = decide(facts, self.request, [each.action for each in self._done])
                if isinstance(step, RestoreRefusal):
                    click.echo(_section("Found:", list(found(facts))), err=True)
                    raise Refused(step.message, step.hint)
                if step is None:
                    return self._conclude(facts)
                if step in self._done:
                    raise KubefortError(f"this step had no effect: {step.title}", "run `kfctl doctor`")
                if step.action == "cluster":
                    if self._restore_cluster(facts, step):
                        return None
                    continue
                asyncio.run(self._take(facts, step))
                if self.dry_run:
                    text = "Dry run. Nothing was changed. Any further steps depend on the result of this one."
                    return reporter(self.output).result(text, status="dry-run", actions=[step.action])
                self._done.append(step)

    @functools.cached_property
    def _secret(self) -> str:
        return backup.secret_to_decrypt(self.options.identity)

    async def _look(self) -> Facts:
        config = self.options.operator_config
        if self._done:  # a coordinator that is switching its store must not be taken for lost
            await leaderless.has_leader(config, leaderless.RECONNECT_S)
        elif restore_cluster.is_unfinished():
            self._claim_this_host()
            return Unserved(ClusterView(this_host.hostname()), "it may not have started yet", "restoring")
        try:
            is_replica = leaderless.is_replica()
            if is_replica and not self._done:
                await leaderless.has_leader(config)
            async with connect(config, wait_s=1.0 if is_replica else None) as client:
                overview = await client.overview(NO_HOSTS)
        except KubefortError as error:
            if self._done:
                raise
            try:
                self._claim_this_host()
            except Refused as refusal:
                raise Unavailable(f"{error.message}; {refusal.message}", refusal.hint) from error
            return await restore_facts.from_hosts(error.message, self.options, self.request.lost, lambda: self._secret)
        if overview.operators_unconfirmed and overview.redacted and os.access(paths.DATABASE, os.W_OK):
            # The key in kfctl.json is from before the restore, so it can only read.
            if self.dry_run:
                self._only_reads = True
            elif config == paths.OPERATOR_CONFIG:
                await coordinator_setup.coordinator((await probes.stored_state()).address, config)
            else:  # it may be someone else's
                hint = f"run `kfctl --kfctl-config {paths.OPERATOR_CONFIG} restore`, which gives root a new key"
                raise Refused(f"the key in {config} can only read until the restore is confirmed", hint)
        async with connect(config) as client:
            return await restore_facts.from_coordinator(client)

    def _claim_this_host(self) -> None:
        if self._is_claimed:
            return
        this_host.require_root("restore")
        disks.require_data("state", "coordinator")
        self._cleanup.enter_context(this_host.exclusive_lock("restore", "wait for it, or run `kfctl operation watch`"))
        if self.options.identity and not self.options.ca_cert_hashes:
            self.options = replace(self.options, ca_cert_hashes=backup.trusted_by_this_host())
        if self.options.source.startswith("s3://"):
            downloads = self._cleanup.enter_context(restore_cluster.workspace("download"))
            self.options = replace(self.options, downloads=str(downloads))
        self._is_claimed = True

    def _restore_cluster(self, facts: Facts, step: RestoreStep) -> bool:
        """Return False if an earlier run's restore had already ended, so that anything may have happened since."""
        if isinstance(facts, Unserved) and facts.unverified:  # the checks already use its settings and trusted keys
            self._agree(facts, step)
        else:
            self._announce(facts, step)  # what it loses is known only when the backup has been verified
        with contextlib.closing(reporter(self.output)) as report:
            plan = restore_cluster.begin(
                self.options, self.sources, lambda: self._secret, report, yes=self.yes, dry_run=self.dry_run
            )
            return plan is None or asyncio.run(restore_cluster.finish(plan, self.options, self.timeout, report))

    async def _take(self, facts: Facts, step: RestoreStep) -> None:
        if isinstance(facts, Served):
            async with connect(self.options.operator_config) as client:
                return await self._operate(client, facts, step)
        bundles.require_for_this_host(self.options.bundles)
        address = (
            await restore_cluster.own_address(self.options, facts.addresses) if step.action == "coordinator" else ""
        )
        if not self._agree(facts, step):
            return None
        if step.action == "take-over":
            await leaderless.take_over(self.options.operator_config)
        else:
            await self._start_coordinator(address)
        click.echo("Waiting for the coordinator, and for the agents to connect.", err=True)
        await leaderless.wait_for(self.options.operator_config, self._agents_are_back, AGENTS_S)
        return None

    async def _start_coordinator(self, address: str) -> None:
        """Restore the coordinator at `address`, and start it. Without one, start what an earlier run has restored."""
        if address:
            arguments = ("restore", self.options.source, "--address", address, *self.options.trust_flags)
            await coordinator_setup.call("cannot restore the coordinator", *arguments, stdin=f"{self._secret}\n")
        address = address or (await probes.stored_state()).address
        await coordinator_setup.coordinator(address, self.options.operator_config, moved=True)
        await coordinator_setup.open_ports(address)
        async with connect(self.options.operator_config) as client:
            await self._add_bundles(client)

    async def _add_bundles(self, client: Client) -> None:
        known = {bundle.kubernetes_version for bundle in await client.bundles()}
        for directory in self.options.bundles:
            if read_manifest(directory).kubernetes_version not in known:
                await bundles.add(client, directory)

    def _agents_are_back(self, disconnected: Overview) -> bool:
        return all(
            host.name in self.request.lost
            or host.identity != "valid"
            or (host.unreachable and host.role != CONTROL_PLANE)
            for host in disconnected.hosts
        )

    async def _operate(self, client: Client, facts: Served, step: RestoreStep) -> None:
        """Preview an operation, ask, and then start or resume it and follow it."""
        earlier = facts.unfinished
        if step.action == "resume" and earlier:
            if self._agree(facts, step, [phase.title for phase in earlier.phases if phase.status != "done"]):
                await follow_queue(client, (await client.resume(earlier.id)).id, self.timeout, self.output)
            return
        kind, arguments = self._operation(facts, step)
        phases = list[str]()
        warnings = list[str]()
        is_running = step.action == "restore-etcd" and earlier and earlier.status == "running"
        if not is_running and not self._only_reads:  # the coordinator refuses a dry run in both cases
            preview = await client.start(kind, arguments, dry_run=True)
            phases = [phase.title for phase in preview.phases]
            warnings = [*preview.warnings, *(loss.message for loss in preview.losses)]
        if step.action == "confirm" and not self.options.bundles and not await client.bundles():
            warnings.append("the coordinator has no bundle; add --bundle DIR, or run `kfctl bundle add DIR` later")
        if not self._agree(facts, step, phases, warnings):
            return
        await self._add_bundles(client)
        if id := (await client.start(kind, arguments)).id:
            await follow_queue(client, id, self.timeout, self.output)

    def _operation(self, facts: Served, step: RestoreStep) -> tuple[str, Document]:
        if step.action == "confirm":
            return "confirm-restore", ConfirmRestoreArguments()
        if step.action == "sync":
            return "force-sync", ForceSyncArguments(step.host)
        # With the hosts named, the coordinator refuses to go on without one that fails after this look.
        # A diverged worker gets no new spec, so the restore would wait for it forever.
        hosts = tuple(name for name in facts.connected if name not in facts.diverged)
        return "etcd-restore", RestoreArguments(step.host, hosts, self.request.snapshot, self.request.discard)

    def _agree(self, facts: Facts, step: RestoreStep, phases: Sequence[str] = (), warnings: Sequence[str] = ()) -> bool:
        """Say what was found and what follows. Return False in a dry run. Raises Refused if the operator declines."""
        self._announce(facts, step, phases, warnings)
        if not self.yes and not self.dry_run:
            confirm("Continue?")
        return not self.dry_run

    def _announce(
        self, facts: Facts, step: RestoreStep, phases: Sequence[str] = (), warnings: Sequence[str] = ()
    ) -> None:
        seen = list(found(facts))
        loses = [*step.loses, *warnings]
        loses += [facts.unverified] if isinstance(facts, Unserved) and facts.unverified else []
        if self.output == "json":
            values = {"found": seen, "action": step.action, "title": step.title, "steps": phases, "warnings": loses}
            click.echo(json.dumps({"type": "plan", **values}))
        if self.output == "text" or not (self.yes or self.dry_run):  # the prompt needs its context
            parts = [_section("Found:", seen), _section(f"Next: {step.title}.", phases if self.dry_run else ())]
            click.echo(
                "\n".join((*parts, *(_section(f"Warning: {lose}.", ()) for lose in loses))), err=self.output != "text"
            )

    def _conclude(self, facts: Facts) -> None:
        assert isinstance(facts, Served)
        seen = list(found(facts))
        actions = [each.action for each in self._done]
        if actions:
            text = "The restore is complete."
        elif facts.silent or facts.with_data("lost", "disk-missing"):
            text = "Nothing needs a restore, and nothing was changed."
        else:
            text = "Nothing is lost, and nothing was changed."
        if not actions and self.request.backup:
            text += " The backup was not used."
        steps = list(_next_steps(facts, self.request, has_changed=bool(actions)))
        text = "\n".join((_section("Found:", seen), _section(f"{text} Next:" if steps else text, steps)))
        reporter(self.output).result(text, status="restored" if actions else "unchanged", actions=actions, found=seen)


def _next_steps(facts: Served, request: RestoreChoices, *, has_changed: bool) -> Iterator[str]:
    if facts.operators_unconfirmed:
        yield "to give the restored operators and hosts their access again, run `kfctl restore` without a backup"
    if facts.diverged:
        yield "add any hosts that joined after the backup, and run `kfctl apply` with your current cluster.yaml"
        yield "then run `kfctl restore` without --yes, which offers to revert the hosts that still differ"
    if facts.running:
        yield f"run `kfctl doctor` on {listed(facts.running)}, to see why the agent is not connected"
    down = [name for name in facts.silent if name not in facts.running]
    if down and request.backup and has_changed:  # it would run a second coordinator, and perhaps a second etcd
        yield "keep the old coordinator's host powered off, and run `kfctl node remove HOST --force --no-drain` for it"
        yield f"then power on or remove the rest of these hosts: {listed(down)}"
    elif down:
        yield f"power on {listed(down)}, or remove each with `kfctl node remove HOST --force --no-drain`"
    if has_changed or facts.with_data("lost", "disk-missing"):
        yield "check the cluster with `kfctl doctor`"
    if has_changed:
        yield "save a new backup with `kfctl backup FILE`"


def _section(heading: str, lines: Sequence[str]) -> str:
    return printable_lines("\n  ".join((heading, *lines)))
