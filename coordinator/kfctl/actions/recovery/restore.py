"""`kfctl restore`: gather facts, decide on a step, ask, and take that step, until nothing is left to restore.

Each step follows from the facts alone, so a second run continues where an interrupted one stopped.
"""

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
    FactsFromCoordinator,
    FactsFromHosts,
    RestoreChoices,
    RestoreFacts,
    RestoreRefusal,
    RestoreStep,
    decide,
    describe,
    listed,
)
from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client, connect
from kfctl.cli import contexts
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
    _done_steps: list[RestoreStep] = field(default_factory=list)
    _is_claimed: bool = False
    _can_only_read: bool = False
    _cleanup: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)

    def run(self) -> None:
        """Take every step that is needed. Raises Refused if the operator must act or decide first."""
        with self._cleanup:
            while True:
                facts = asyncio.run(self._gather_facts())
                step = decide(facts, self.request, [done.action for done in self._done_steps])
                if isinstance(step, RestoreRefusal):
                    click.echo(_section("Found:", describe(facts)), err=True)
                    raise Refused(step.message, step.hint)
                if step is None:
                    self._print_result(facts)
                    return
                self._require_consent_if_unverified(facts)
                if step in self._done_steps:
                    raise KubefortError(f"this step had no effect: {step.title}", "run `kfctl doctor`")
                if step.action == "cluster":
                    is_command_finished = self._restore_cluster(facts, step)
                    if is_command_finished:
                        return
                    continue
                asyncio.run(self._take_step(facts, step))
                if self.dry_run:
                    text = "Dry run. Nothing was changed. Any further steps depend on the result of this one."
                    reporter(self.output).result(text, status="dry-run", actions=[step.action])
                    return
                self._done_steps.append(step)

    def _require_consent_if_unverified(self, facts: RestoreFacts) -> None:
        """Raise Refused if --yes alone would accept a backup that may be forged, because no one reads the warning."""
        if not isinstance(facts, FactsFromHosts) or facts.unverified is None:
            return
        if self.yes and not self.options.allow_unverified:
            raise Refused(
                f"cannot restore with --yes: {facts.unverified}",
                "if you have not kept the hash, and trust everyone who could have written or replaced the backup, "
                "add --allow-unverified-backup",
            )

    @functools.cached_property
    def _secret(self) -> str:
        return backup.secret_to_decrypt(self.options.identity)

    async def _gather_facts(self) -> RestoreFacts:
        """Return the facts from the coordinator or, if none answers before the first step, from the hosts."""
        config = self.options.operator_config
        if self._done_steps:
            # Wait, because a coordinator that is switching its store must not be taken for lost.
            await leaderless.has_leader(config, leaderless.RECONNECT_S)
        elif not contexts.is_remote() and restore_cluster.is_unfinished():
            # An earlier run has begun to restore the whole cluster here. The next step is to continue that.
            self._claim_this_host()
            return FactsFromHosts(ClusterView(this_host.hostname()), "it may not have started yet", state="restoring")
        try:
            overview = await self._fetch_overview()
        except KubefortError as error:
            if self._done_steps:
                raise
            return await self._ask_hosts(error)
        # A key from before a restore can only read. Root on the coordinator's host can get a new one.
        has_key_from_before_restore = overview.operators_unconfirmed and overview.redacted
        if has_key_from_before_restore and not contexts.is_remote() and os.access(paths.DATABASE, os.W_OK):
            await self._renew_root_key()
        async with connect(config) as client:
            return await restore_facts.from_coordinator(client)

    async def _fetch_overview(self) -> Overview:
        config = self.options.operator_config
        is_replica = leaderless.is_replica()
        if is_replica and not self._done_steps:
            await leaderless.has_leader(config)  # only to wait for an election that may be running
        async with connect(config, wait_s=1.0 if is_replica else None) as client:
            return await client.overview(NO_HOSTS)

    async def _ask_hosts(self, coordinator_error: KubefortError) -> FactsFromHosts:
        try:
            self._claim_this_host()
        except Refused as refusal:
            raise Unavailable(f"{coordinator_error.message}; {refusal.message}", refusal.hint) from coordinator_error
        return await restore_facts.from_hosts(
            coordinator_error.message, self.options, self.request.lost, lambda: self._secret
        )

    async def _renew_root_key(self) -> None:
        config = self.options.operator_config
        if self.dry_run:
            self._can_only_read = True
        elif config == paths.OPERATOR_CONFIG:
            stored = await probes.stored_state()
            await coordinator_setup.coordinator(stored.address, config)
        else:  # another file may belong to another operator
            hint = f"run `kfctl --kfctl-config {paths.OPERATOR_CONFIG} restore`, which gives root a new key"
            raise Refused(f"the key in {config} can only read until the restore is confirmed", hint)

    def _claim_this_host(self) -> None:
        """Prepare for changes to this host, once: require root, take the lock, and complete the options."""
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

    def _restore_cluster(self, facts: RestoreFacts, step: RestoreStep) -> bool:
        """Restore the whole cluster on this host, and return whether the command is finished.

        It is not if an earlier run's restore had already ended, because anything may have happened since.
        """
        if isinstance(facts, FactsFromHosts) and facts.unverified:
            # Ask now, because the checks already use the settings and trusted keys of a backup that may be forged.
            self._announce_and_ask(facts, step)
        else:
            # `begin` asks, once it has verified the backup and knows what the restore loses.
            self._announce(facts, step)
        with contextlib.closing(reporter(self.output)) as report:
            plan = restore_cluster.begin(
                self.options, self.sources, lambda: self._secret, report, yes=self.yes, dry_run=self.dry_run
            )
            if plan is None:  # a dry run
                return True
            return asyncio.run(restore_cluster.finish(plan, self.options, self.timeout, report))

    async def _take_step(self, facts: RestoreFacts, step: RestoreStep) -> None:
        """Run the step's operation if a coordinator answers. Otherwise, bring up a coordinator on this host."""
        config = self.options.operator_config
        if isinstance(facts, FactsFromCoordinator):
            async with connect(config) as client:
                await self._run_operation(client, facts, step)
            return
        bundles.require_for_this_host(self.options.bundles)
        new_address = None
        if step.action == "coordinator":
            new_address = await restore_cluster.own_address(self.options, facts.addresses)
        if not self._announce_and_ask(facts, step):
            return  # a dry run
        if step.action == "take-over":
            await leaderless.take_over(config)
        elif new_address:
            await self._restore_coordinator(new_address)
            await self._start_coordinator(new_address)
        else:  # an earlier run has restored the coordinator
            stored = await probes.stored_state()
            await self._start_coordinator(stored.address)
        click.echo("Waiting for the coordinator, and for the agents to connect.", err=True)
        await leaderless.wait_for(config, self._agents_are_back, AGENTS_S)

    async def _restore_coordinator(self, address: str) -> None:
        arguments = ("restore", self.options.source, "--address", address, *self.options.trust_flags)
        await coordinator_setup.call("cannot restore the coordinator", *arguments, stdin=f"{self._secret}\n")

    async def _start_coordinator(self, address: str) -> None:
        await coordinator_setup.coordinator(address, self.options.operator_config, moved=True)
        await coordinator_setup.open_ports(address)
        async with connect(self.options.operator_config) as client:
            await self._add_bundles(client)

    async def _add_bundles(self, client: Client) -> None:
        stored_versions = {bundle.kubernetes_version for bundle in await client.bundles()}
        for directory in self.options.bundles:
            if read_manifest(directory).kubernetes_version not in stored_versions:
                await bundles.add(client, directory)

    def _agents_are_back(self, disconnected: Overview) -> bool:
        """Return whether none of the disconnected hosts is worth waiting for."""
        for host in disconnected.hosts:
            is_unreachable_worker = host.unreachable and host.role != CONTROL_PLANE
            if host.name not in self.request.lost and host.identity == "valid" and not is_unreachable_worker:
                return False
        return True

    async def _run_operation(self, client: Client, facts: FactsFromCoordinator, step: RestoreStep) -> None:
        """Preview an operation, ask, and then start or resume it and follow it."""
        unfinished = facts.unfinished
        if step.action == "resume" and unfinished:
            remaining_phases = [phase.title for phase in unfinished.phases if phase.status != "done"]
            if self._announce_and_ask(facts, step, remaining_phases):
                resumed = await client.resume(unfinished.id)
                await follow_queue(client, resumed.id, self.timeout, self.output)
            return
        kind, arguments = self._operation_request(facts, step)
        phases: list[str] = []
        warnings: list[str] = []
        is_already_running = step.action == "restore-etcd" and unfinished and unfinished.status == "running"
        # The coordinator refuses a dry run both if the restore is already running and if `_can_only_read` is set.
        if not is_already_running and not self._can_only_read:
            preview = await client.start(kind, arguments, dry_run=True)
            phases = [phase.title for phase in preview.phases]
            warnings = [*preview.warnings, *(loss.message for loss in preview.losses)]
        if step.action == "confirm" and not self.options.bundles and not await client.bundles():
            warnings.append("the coordinator has no bundle; add --bundle DIR, or run `kfctl bundle add DIR` later")
        if not self._announce_and_ask(facts, step, phases, warnings):
            return
        await self._add_bundles(client)
        operation = await client.start(kind, arguments)
        if operation.id:  # without an ID, there was nothing to change
            await follow_queue(client, operation.id, self.timeout, self.output)

    def _operation_request(self, facts: FactsFromCoordinator, step: RestoreStep) -> tuple[str, Document]:
        """Return the kind and the arguments of the operation for a step."""
        if step.action == "confirm":
            return "confirm-restore", ConfirmRestoreArguments()
        host = step.host or ""
        if step.action == "sync":
            return "force-sync", ForceSyncArguments(host)
        # With the hosts named, the coordinator refuses to go on without one that fails after the facts were gathered.
        # A diverged worker gets no new spec, so the restore would wait for it forever.
        hosts = tuple(name for name in facts.connected if name not in facts.diverged)
        return "etcd-restore", RestoreArguments(host, hosts, self.request.snapshot or "", self.request.discard)

    def _announce_and_ask(
        self, facts: RestoreFacts, step: RestoreStep, phases: Sequence[str] = (), warnings: Sequence[str] = ()
    ) -> bool:
        """Say what was found and what follows. Return False in a dry run. Raises Refused if the operator declines."""
        self._announce(facts, step, phases, warnings)
        if not self.yes and not self.dry_run:
            confirm("Continue?")
        return not self.dry_run

    def _announce(
        self, facts: RestoreFacts, step: RestoreStep, phases: Sequence[str] = (), warnings: Sequence[str] = ()
    ) -> None:
        """Print the facts, the next step and its warnings. The text lists the phases only in a dry run."""
        found_lines = describe(facts)
        all_warnings = [*step.loses, *warnings]
        if isinstance(facts, FactsFromHosts) and facts.unverified:
            all_warnings.append(facts.unverified)
        if self.output == "json":
            plan = {
                "type": "plan",
                "found": found_lines,
                "action": step.action,
                "title": step.title,
                "steps": phases,
                "warnings": all_warnings,
            }
            click.echo(json.dumps(plan))
            if self.yes or self.dry_run:
                return
        # With JSON output, the text is only the context of the prompt, and goes to standard error.
        sections = [_section("Found:", found_lines), _section(f"Next: {step.title}.", phases if self.dry_run else ())]
        sections += [printable_lines(f"Warning: {warning}.") for warning in all_warnings]
        click.echo("\n".join(sections), err=self.output == "json")

    def _print_result(self, facts: RestoreFacts) -> None:
        assert isinstance(facts, FactsFromCoordinator)
        found_lines = describe(facts)
        actions = [step.action for step in self._done_steps]
        if actions:
            summary = "The restore is complete."
        else:
            summary = "The control plane needs no restore, and nothing was changed."
        if not actions and self.request.backup:
            summary += " The backup was not used."
        next_steps = list(_next_steps(facts, self.request, has_changed=bool(actions)))
        if next_steps:
            summary += " Next:"
        sections = [_section("Found:", found_lines), _section(summary, next_steps)]
        if not actions:
            heading = "This command cannot tell whether Kubernetes objects were deleted. To get some back:"
            sections.append(_section(heading, list(_ways_to_undo_a_deletion(facts))))
        text = "\n".join(sections)
        status = "restored" if actions else "unchanged"
        reporter(self.output).result(text, status=status, actions=actions, found=found_lines)


def _next_steps(facts: FactsFromCoordinator, request: RestoreChoices, *, has_changed: bool) -> Iterator[str]:
    """Yield what the operator should do after the command. `has_changed` says whether it has taken any step.

    `facts.silent` has the control-plane hosts whose agents are not connected, and `facts.running` those of them
    that answer on the network.
    """
    if facts.operators_unconfirmed:
        yield "to give the restored operators and hosts their access again, run `kfctl restore` without a backup"
    if facts.diverged:
        yield "add any hosts that joined after the backup, and run `kfctl apply` with your current cluster.yaml"
        yield "then run `kfctl restore` without --yes, which offers to revert the hosts that still differ"
    if facts.running:
        yield f"run `kfctl doctor` on {listed(facts.running)}, to see why the agent is not connected"
    down = [name for name in facts.silent if name not in facts.running]
    if down and request.backup and has_changed:
        # If the old coordinator's host returned, it would run a second coordinator, and perhaps a second etcd.
        yield "keep the old coordinator's host powered off, and run `kfctl node remove HOST --force --no-drain` for it"
        yield f"then power on or remove the rest of these hosts: {listed(down)}"
    elif down:
        yield f"power on {listed(down)}, or remove each with `kfctl node remove HOST --force --no-drain`"
    if has_changed or facts.with_data("lost", "disk-missing"):
        yield "check the cluster with `kfctl doctor`"
    if has_changed:
        yield "save a new backup with `kfctl backup FILE`"


def _ways_to_undo_a_deletion(facts: FactsFromCoordinator) -> Iterator[str]:
    yield "apply their manifests again, which changes nothing else"
    if facts.external_etcd:
        yield "or return the external etcd to a snapshot from before the deletion, with its own tools"
    else:
        # The command names no snapshot, because the newest one may be from after the deletion.
        if facts.snapshots:
            yield "or choose a snapshot from before the deletion in `kfctl etcd snapshot list`,"
        else:
            yield "or, as the cluster has no snapshot, import one or a backup with `kfctl etcd snapshot add FILE NAME`,"
        yield "and run `kfctl restore --snapshot NAME --discard-current-data`"
    yield "returning to a snapshot undoes every later change in all namespaces, and stops the Kubernetes API meanwhile"
    yield "no snapshot has the data in persistent volumes"


def _section(heading: str, lines: Sequence[str]) -> str:
    return printable_lines("\n  ".join((heading, *lines)))
