"""The steps of `kfctl init`. Each step is skipped if it is already done, so the command is safe to re-run."""

import asyncio
import contextlib
import dataclasses
import os
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import chain
from pathlib import Path

import click
from kubefort import findings
from kubefort.config import addon_files, host_files, loader, power
from kubefort.config.loader import ClusterFile
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port, network_of
from kubefort.model import document
from kubefort.model.access import INIT_CONTROL_PLANE_TOKEN_LIFETIME_S, TOKEN_LIFETIME_S
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import BootstrapArguments, OperationState
from kubefort.model.releases.bundle import MANIFEST, read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.health import ALLOW_WORKLOADS, COMPLETE_PHASE
from kubefort.model.reports.overview import Overview
from kubefort.model.settings import named_addons
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, WORKER, Cluster, HostEntry, Role
from kubefort.model.settings.host_files import with_sources, with_stored_bmcs
from kubefort.model.settings.patches import PatchSettings
from kubefort.pki import identity
from kubefort.system import file_status, paths
from kubefort.system.process import run
from msgspec.structs import replace

from kfctl.actions.settings import apply
from kfctl.actions.setup.init_config import InitOptions, differences, requested_cluster, version_to_download
from kfctl.actions.setup.init_proxy import inherited_proxy, kubectl_warning, unused_proxy_warning
from kfctl.actions.setup.join import needs_plugin
from kfctl.actions.upgrades import bundles
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.bundle.patches import Patches
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, disks, kubectl, this_host
from kfctl.local.enrolment import EnrolledHost, JoinTarget, enrol, enrolled, own_operation, same_cluster, start_agent
from kfctl.output import losses
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

INSTALL_PLUGIN = (
    "The control plane is running. Nodes are not Ready until you install a network plugin, such as Calico, Cilium or\n"
    "flannel. Configure it with the pod subnet that `kfctl status` shows, then run `kubectl apply -f PLUGIN.yaml`."
)
NO_WORKLOAD_HOST = (
    "ordinary pods have nowhere to run until a worker joins. To run them on the control-plane hosts, set\n"
    f"controlPlaneWorkloads, like `kfctl init --control-plane-workloads` does for a new cluster:\n{ALLOW_WORKLOADS}"
)
NEXT_STEPS = """\
Create more join commands:  kfctl token create --role control-plane|worker
Check the cluster:          kfctl status
Use the cluster:            kubectl get nodes"""

_OWN_TOKEN_LIFETIME_S = 3600.0


async def init(options: InitOptions, timeout: float, output: Output) -> None:
    """Set up the coordinator, add the bundles, start the bootstrap, enrol this host, and follow the operation."""
    this_host.require_root("init")
    disks.require_data()
    report = reporter(output)
    try:
        with this_host.exclusive_lock("init", "wait for it to finish, or run `kfctl operation watch`"):
            file, host = read_cluster_file(options, report.note)
            address = await own_address(options, file, host)
            await require_one_subnet(options, file, address)
            report.note(f"setting up the coordinator on {host} at {address}")
            operator_credentials = await coordinator_setup.coordinator(address, options.operator_config)
            async with Client(operator_credentials) as client:
                await _InitRun(options, file, host, address, client, timeout, report).run()
    finally:
        report.close()


@dataclasses.dataclass(frozen=True)
class _InitRun:
    """The steps of `kfctl init` after the coordinator runs. `host` and `address` are those of this host."""

    options: InitOptions
    file: ClusterFile
    host: str
    address: str
    client: Client
    timeout: float
    report: Reporter

    async def run(self) -> None:
        """Create the cluster, unless it exists already."""
        member = enrolled()
        if member is not None:
            same_cluster(member, self.client.operator.identity.ca)  # raises if it has joined another cluster
        overview = await self.client.overview(NO_HOSTS)
        bootstrap = _newest_bootstrap(overview)
        if bootstrap is not None and bootstrap.status == "succeeded" and overview.summary.hosts:
            await self._keep_existing_cluster(member, overview)
        else:
            await self._create_cluster(overview)

    async def _keep_existing_cluster(self, member: EnrolledHost | None, overview: Overview) -> None:
        """Leave the cluster as it is. Only readmit this host if its certificate has expired, or set up kubectl."""
        host = self.host
        if member is None:
            raise Refused(
                f"the cluster already exists, and {host} is not a member",
                f"run `kfctl token create --role control-plane --host {host}`, then run the printed command here",
            )
        if member.identity.lifetime_remaining <= 0:
            await join_first(self.client, host, self.address, self.options.ignored, self.report)
            self.report.result(f"{host} was readmitted to the cluster.", host=host, status="readmitted")
            return
        await kubectl.set_up(self.report)
        installed_addons = {addon.name for addon in overview.addons}
        missing_addons = " and ".join(name for name in named_addons.BASIC if name not in installed_addons)
        if self.options.basic_addons and missing_addons:
            self.report.note(
                f"warning: --basic-addons is ignored; run `kfctl config edit`, and add {missing_addons} to `addons`"
            )
        self._warn_of_unused_proxy(overview)
        self.report.result(f"The cluster already exists and was not changed.\n{NEXT_STEPS}", status="unchanged")

    def _warn_of_unused_proxy(self, overview: Overview) -> None:
        """Warn if this run leaves the settings as they are, although the environment has another proxy."""
        if overview.cluster is None:
            return
        if warning := unused_proxy_warning(overview.cluster, os.environ):
            self.report.note(f"warning: {warning}")

    async def _create_cluster(self, overview: Overview) -> None:
        bootstrap = await self.ensure_bootstrap(overview)
        for warning in bootstrap.warnings:
            self.report.note(f"warning: {warning}")
        member = await _enrol_this_host(self.client, self.host, self.address, self.options.ignored, self.report)
        await self._invite_other_hosts()  # they can join while this host's agent starts
        await start_agent(member)
        finished = await self._follow(bootstrap)
        await kubectl.set_up(self.report)
        await self._print_result(finished)

    async def ensure_bootstrap(self, overview: Overview) -> OperationState:
        """Return the running bootstrap. Resume a stopped one or start a new one if necessary."""
        await _add_bundles(self.options, self.file.trusted_keys, self.client, self.report)
        earlier = _newest_bootstrap(overview)
        if earlier is None or overview.cluster is None:
            return await self._start_bootstrap(await self._store_settings())
        if earlier.status == "running":
            self.report.note(f"{earlier.title} is already running")
            self._warn_of_unused_proxy(overview)
            return earlier
        stopped_at_addon = await _is_cluster_complete(self.client, earlier) and overview.addons
        if stopped_at_addon:
            if self.options.cluster_file:  # the operator may have fixed the add-on in it
                await self._apply_file(self.options.cluster_file)
        elif self.options.configures_cluster:
            cluster = await self._store_settings()
            if cluster.proxy is None and self.options.cluster_file is None:
                # The first run may have taken the proxy from the environment of another shell.
                cluster = replace(cluster, proxy=overview.cluster.proxy)
            if self.options.downloaded_from is None and cluster.patches == PatchSettings():
                # The first run has downloaded the bundle, and noted from which sites.
                cluster = replace(cluster, patches=overview.cluster.patches)
            changed_fields = differences(overview.cluster, cluster)
            if changed_fields or self.file.hosts:
                changes = ", ".join(changed_fields) or "hosts"
                self.report.note(f"restarting the unfinished bootstrap with new settings: {changes}")
                return await self._start_bootstrap(cluster)
        self.report.note(f"resuming: {earlier.title}")
        if self.file.proxy is None:
            self._warn_of_unused_proxy(overview)
        return await self.client.resume(earlier.id, self.options.ignored)

    async def _store_settings(self) -> Cluster:
        """Store the files that the requested settings name in the coordinator. Return settings that refer to them."""
        bundle_versions = [bundle.kubernetes_version for bundle in await self.client.bundles()]
        cluster, warnings = requested_cluster(self.options, self.file, bundle_versions)
        for warning in warnings:
            self.report.note(f"warning: {warning}")
        directory = config_directory(self.options)
        contents = host_files.read(cluster, directory) | addon_files.read(cluster, directory)
        references = await self.client.store_files(contents)
        cluster = with_sources(cluster, lambda source: references.get(source, source))
        return addon_files.with_stored(cluster, references)

    async def _start_bootstrap(self, cluster: Cluster) -> OperationState:
        """Store the BMCs' credentials, and start a new bootstrap."""
        bmc_files = power.read(self.file.hosts, config_directory(self.options))
        hosts = with_stored_bmcs(self.file.hosts, await self.client.store_files(bmc_files))
        request = _bootstrap_arguments(self.options, cluster, self.host, hosts)
        self.report.note(f"creating cluster {cluster.name} with Kubernetes {cluster.kubernetes_version}")
        if cluster.proxy and self.file.proxy is None:  # it is from the environment, or from an earlier run
            self.report.note(
                f"the cluster uses the proxy {cluster.proxy.https_proxy} for charts and images; "
                "to change that later, run `kfctl config edit`"
            )
        return await self.client.start("bootstrap", request)

    async def _apply_file(self, path: Path) -> None:
        """Apply cluster.yaml like `kfctl apply`. Raises Refused unless the operator agrees to what that loses."""
        flags = replace(apply.NO_FLAGS, basic_addons=self.options.basic_addons)
        preview = await apply.preview(self.client, path, flags)
        lost = losses.of(preview.operations) if preview else ()
        removals = preview.removals if preview else ()
        for section in (*(f"Removed: {removal}" for removal in removals), *losses.sections(lost)):
            click.echo(section, err=True)
        if (lost or removals) and not self.options.yes:
            confirm(f"Apply {path}?")
        flags = replace(flags, confirmed=(*removals, *(loss.message for loss in lost)))
        plan = await apply.send(self.client, path, dry_run=False, flags=flags)
        for operation in plan.operations:
            await self._follow(operation)

    async def _invite_other_hosts(self) -> None:
        """If cluster.yaml lists other hosts, open the coordinator's ports for them and print their join commands."""
        other_hosts = [entry for entry in self.file.hosts if entry.name != self.host]
        if not other_hosts:
            return
        await coordinator_setup.open_ports(self.address)
        names = ", ".join(entry.name for entry in other_hosts)
        self.report.note(f"the bootstrap also needs {names}; on each host, run the command for its role and pool:")
        # A host cannot enter a pool by its name, so each pool has its own token.
        for (role, pool), count in Counter((entry.role, entry.pool) for entry in other_hosts).items():
            command = await self._join_command(role, uses=count, pool=pool)
            whom = f"{role} in the pool {pool}" if pool else role
            self.report.note(f"{whom}: {command}")

    async def _join_command(self, role: Role, uses: int = 1, pool: str | None = None) -> str:
        """Create a token, and return its join command. The output of `init` often ends up in a log."""
        lifetime_s = INIT_CONTROL_PLANE_TOKEN_LIFETIME_S if role == CONTROL_PLANE else TOKEN_LIFETIME_S
        return (await self.client.create_token(role, lifetime_s, uses, pool=pool)).join_command

    async def _follow(self, operation: OperationState) -> OperationState:
        """Follow an operation, and return its last state. Raises KubefortError unless it succeeds."""
        finished = await follow(partial(self.client.states, operation.id), self.report, self.timeout)
        raise_unless_succeeded(finished)
        return finished

    async def _print_result(self, bootstrap: OperationState) -> None:
        """Print the warnings about the new cluster, and a new join command for each role."""
        overview = await self.client.overview(NO_HOSTS)
        for finding in overview.advice:
            if finding.reason in findings.OUTDATED_RUNTIMES:
                self.report.note(f"warning: {finding.message}; {finding.detail}")
        commands = {role: await self._join_command(role) for role in (CONTROL_PLANE, WORKER)}
        if _lacks_workload_host(overview):
            self.report.note(f"warning: {NO_WORKLOAD_HOST}")
        pending_addons = ", ".join(addon.name for addon in overview.addons if addon.pending)
        if pending_addons:
            hint = f"Fix the cause above, then run:\n{named_addons.RETRY}"
            self.report.note(f"warning: add-ons are not ready: {pending_addons}. {hint}")
        if overview.cluster and (warning := kubectl_warning(overview.cluster, os.environ)):
            self.report.note(f"warning: {warning}")
        text = _success_message(bootstrap, commands)
        self.report.result(text, status="created", host=self.host, joinCommands=commands)


def _lacks_workload_host(overview: Overview) -> bool:
    cluster = overview.cluster
    return cluster is not None and not cluster.control_plane_workloads and not overview.summary.roles.get(WORKER)


def read_cluster_file(options: InitOptions, note: Callable[[str], None]) -> tuple[ClusterFile, str]:
    """Return cluster.yaml (or the defaults) and this host's name. A file that lists hosts must include this one."""
    host = this_host.hostname()
    bundles.require_for_this_host(options.bundles)
    if options.cluster_file is None:
        return ClusterFile(api_version="kubefort.dev/v1", kind="Cluster"), host
    file, warnings = loader.load(options.cluster_file)
    # Read the files that it names only to find errors before anything is set up.
    host_files.read(file, config_directory(options))
    power.read(file.hosts, config_directory(options))
    addon_files.read(file, config_directory(options))
    bundles.require_signed(options.bundles, file.trusted_keys)
    for warning in warnings:
        note(f"warning: {warning}")
    own_entry = _find_entry(file, host)
    if file.hosts and (own_entry is None or own_entry.role != CONTROL_PLANE):
        control_planes = ", ".join(entry.name for entry in file.hosts if entry.role == CONTROL_PLANE)
        raise InvalidInput(
            f"{options.cluster_file}: this host ({host}) is not one of the control-plane hosts ({control_planes})",
            "run `kfctl init` on one of those hosts, or add this host to the file",
        )
    return file, host


def _find_entry(file: ClusterFile, host: str) -> HostEntry | None:
    for entry in file.hosts:
        if entry.name == host:
            return entry
    return None


async def own_address(options: InitOptions, file: ClusterFile, host: str) -> str:
    """Return the advertise address: from the flag or the file, else from an earlier init, else autodetected."""
    if options.address:
        return await this_host.check_address(options.address)
    own_entry = _find_entry(file, host)
    if own_entry is not None and own_entry.address:
        return await this_host.check_address(own_entry.address)
    if file_status.is_file(options.operator_config):
        earlier_address = _without_port(credentials.load(options.operator_config).address)
        if earlier_address in await this_host.addresses():
            return earlier_address
    # Prefer the network that the cluster's other addresses are in.
    cluster_addresses = [entry.address for entry in file.hosts]
    cluster_addresses.append(options.vip or (file.vip.address if file.vip else ""))
    cluster_addresses.append(_without_port(file.endpoint))
    return await this_host.advertise_address(near=tuple(cluster_addresses))


def _without_port(endpoint: str) -> str:
    return endpoint.rpartition(":")[0].strip("[]")


async def require_one_subnet(options: InitOptions, file: ClusterFile, address: str) -> None:
    """Raise Refused if the file puts a layer 2 virtual IP on hosts of several subnets. Each host checks again later."""
    is_layer2 = file.vip.mode == "layer2" if file.vip else bool(options.vip)
    peers = [host for host in file.hosts if host.role == CONTROL_PLANE and host.address not in ("", address)]
    if not is_layer2 or not peers or _is_ignored("virtualip-subnet", options.ignored):
        return
    if not network_of(address, await this_host.networks()):
        # The address is a /32. Only a probe shows whether VRRP passes its gateway.
        return
    for peer in peers:
        if await this_host.is_behind_gateway(peer.address, address):
            raise Refused(
                f"cannot use a layer 2 virtual IP: this host ({address}) reaches {peer.name} ({peer.address}) only "
                "through a router",
                f"{ACROSS_SUBNETS_HINT}; nothing was changed",
            )


def _is_ignored(check: str, ignored: tuple[str, ...]) -> bool:
    """Return whether the names from --ignore-preflight-errors cover a check."""
    return any(name.lower() in ("all", check.lower()) for name in ignored)


def _newest_bootstrap(overview: Overview) -> OperationState | None:
    """Return the newest bootstrap or adopt operation, or None if no cluster exists."""
    if overview.cluster is None:
        return None
    bootstraps = [operation for operation in overview.operations if operation.kind in ("bootstrap", "adopt")]
    return max(bootstraps, key=lambda operation: operation.created, default=None)


async def _is_cluster_complete(client: Client, bootstrap: OperationState) -> bool:
    """Return whether the bootstrap has built the cluster itself. Only the add-ons come after that."""
    phases = (await client.with_all_phases(bootstrap)).phases
    return any(phase.name == COMPLETE_PHASE and phase.status == "done" for phase in phases)


def config_directory(options: InitOptions) -> Path:
    """Return the directory at which relative paths in cluster.yaml start."""
    return options.cluster_file.absolute().parent if options.cluster_file else Path.cwd()


def _bootstrap_arguments(
    options: InitOptions, cluster: Cluster, first_host: str, hosts: tuple[HostEntry, ...]
) -> BootstrapArguments:
    return BootstrapArguments(cluster=cluster, first=first_host, hosts=hosts, ignored_checks=options.ignored)


async def _add_bundles(options: InitOptions, keys: tuple[str, ...], client: Client, report: Reporter) -> None:
    for directory in options.bundles:
        report.note(f"adding bundle {directory}")
        version = await bundles.add(client, directory, keys)
        report.note(f"added the bundle for Kubernetes {version}")


async def join_first(client: Client, host: str, address: str, ignored: tuple[str, ...], report: Reporter) -> None:
    """Enrol this host like any other, with a single-use token, and start its agent."""
    await start_agent(await _enrol_this_host(client, host, address, ignored, report))


async def _enrol_this_host(
    client: Client, host: str, address: str, ignored: tuple[str, ...], report: Reporter
) -> EnrolledHost:
    """Enrol this host with a single-use token, unless the coordinator still accepts an earlier enrolment."""
    member = enrolled()
    if member is not None:
        with contextlib.suppress(Refused):
            await own_operation(member)  # raises Refused if the enrolment is no longer valid
            return member
    report.note(f"enrolling {host}")
    created = await client.create_token(CONTROL_PLANE, _OWN_TOKEN_LIFETIME_S, uses=1, host=host)
    ca_cert_hash = identity.certificate_hash(client.operator.identity.ca)
    return await enrol(JoinTarget(address, paths.ENROLMENT_PORT, created.token, ca_cert_hash), address, ignored)


async def join_command(client: Client, role: str, host: str, *, pool: str | None = None) -> str:
    """Create a token that only the host of this name can use, and return its join command."""
    return (await client.create_token(role, TOKEN_LIFETIME_S, uses=1, host=host, pool=pool)).join_command


def _success_message(bootstrap: OperationState, commands: dict[Role, str]) -> str:
    lines = [
        INSTALL_PLUGIN if needs_plugin(bootstrap) else "The cluster is ready.",
        "",
        "To add a host, run one of these commands on it (single use; control-plane is valid for 2h, worker for 24h):",
        "",
    ]
    for role, command in commands.items():
        lines += [f"  {role}:", f"    {command}", ""]
    return "\n".join([*lines, NEXT_STEPS])


async def dry_init(options: InitOptions, output: Output, sources: Sources | None = None) -> None:
    """Validate the input and print the steps. If the coordinator is already set up, include the phases it plans."""
    report = reporter(output)
    file, host = read_cluster_file(options, report.note)
    address = await own_address(options, file, host)
    await require_one_subnet(options, file, address)
    given_versions = [read_manifest(directory).kubernetes_version for directory in options.bundles]

    has_coordinator = file_status.is_file(options.operator_config)
    stored_versions: list[str] = []
    if has_coordinator:
        async with Client(credentials.load(options.operator_config)) as client:
            earlier = _newest_bootstrap(await client.overview(NO_HOSTS))
            if earlier is not None and earlier.status != "aborted":
                text = f"{earlier.title}: {earlier.status}; `kfctl init` would continue this operation"
                report.result(text, status="unchanged")
                return
            stored_versions = [bundle.kubernetes_version for bundle in await client.bundles()]

    available_versions = given_versions + stored_versions
    version_to_fetch = _resolve_download(options, file, available_versions, sources, report)
    candidate_versions = [version_to_fetch] if version_to_fetch else available_versions
    cluster, warnings = requested_cluster(options, file, candidate_versions)
    phases: list[str] = []
    if cluster.kubernetes_version in stored_versions:  # the coordinator rejects a dry run without the bundle
        phases = await _planned_phases(options, _bootstrap_arguments(options, cluster, host, file.hosts))

    steps = []
    if version_to_fetch:
        bundles.require_download_allowed(cluster)
        steps.append(f"download Kubernetes {version_to_fetch}")
    if not has_coordinator:
        steps.append(f"set up the coordinator on {host}: {host_port(address, paths.FLEET_PORT)}")
    steps += [f"add bundle {directory}" for directory in options.bundles]
    steps.append(f"create cluster {cluster.name} with Kubernetes {cluster.kubernetes_version}")
    if options.proxy:
        steps.append(f"use the proxy {options.proxy.https_proxy} for charts and images")
    if phases:
        steps += phases
    else:
        # No coordinator has planned the phases, so name at least the add-ons.
        steps += [f"install add-on {addon.name}" for addon in cluster.addons]
    _print_dry_run(cluster, steps, warnings, report)


async def _planned_phases(options: InitOptions, request: BootstrapArguments) -> list[str]:
    """Return the titles of the phases that the coordinator would run for this bootstrap."""
    async with Client(credentials.load(options.operator_config)) as client:
        planned = await client.start("bootstrap", request, dry_run=True)
    return [phase.title for phase in planned.phases]


def _print_dry_run(cluster: Cluster, steps: list[str], warnings: list[str], report: Reporter) -> None:
    lines = [f"warning: {warning}" for warning in warnings]
    lines.append("Dry run. These steps would run:")
    lines += [f"  {step}" for step in steps]
    # The values of an add-on can be secrets.
    addons = tuple(replace(addon, values={}) for addon in cluster.addons)
    report.result("\n".join(lines), status="dry-run", steps=steps, cluster=replace(cluster, addons=addons))


def with_proxy(options: InitOptions, output: Output) -> InitOptions:
    """Return `options` with the proxy that the cluster takes from the environment. See `inherited_proxy`."""
    # Once the control plane exists, only `kfctl apply` changes its proxy.
    if file_status.is_visible(paths.KUBERNETES / "admin.conf"):
        return options
    file = ClusterFile(api_version="kubefort.dev/v1", kind="Cluster")
    if options.cluster_file:
        file, _ = loader.load(options.cluster_file)
    return dataclasses.replace(options, proxy=inherited_proxy(options, file, os.environ, reporter(output).note))


def with_bundle(options: InitOptions, sources: Sources, output: Output) -> InitOptions:
    """Return `options`, with a downloaded bundle if none was given and the coordinator lacks the one it needs."""
    this_host.require_root("init")
    is_member = enrolled() is not None
    is_set_up = is_member and file_status.exists(paths.KUBERNETES / "admin.conf")
    report = reporter(output)
    if options.bundles or is_set_up:
        bundles.warn_of_unused_releases(sources, report)
        return options
    file, host = read_cluster_file(options, note=lambda _: None)  # `init` prints the warnings
    stored_versions = [path.parent.name for path in (paths.COORDINATOR / "bundles").glob(f"v*/{MANIFEST}")]
    version = _resolve_download(options, file, stored_versions, sources, report)
    if version is None:
        bundles.warn_of_unused_releases(sources, report)
        return options
    cluster, _ = requested_cluster(options, file, [version])
    node = Node(host, asyncio.run(own_address(options, file, host)), CONTROL_PLANE)
    if not is_member:
        # Check the host first, so that the operator does not wait for a download that it cannot use.
        modules = named_addons.modules(cluster.addons)
        spec = NodeSpec(
            generation=0, cluster=cluster, node=node, stage="enrolled", ignored_checks=options.ignored, modules=modules
        )
        for warning in asyncio.run(check_host(spec)):
            report.note("warning: " + findings.describe(warning, host, "\n    "))
    directory = bundles.download(cluster, sources, report)
    return dataclasses.replace(options, bundles=(directory,), downloaded_from=sources)


def _resolve_download(
    options: InitOptions, file: ClusterFile, available_versions: list[str], sources: Sources | None, report: Reporter
) -> str | None:
    """Return the full version to download, or None if none is needed.

    If one is needed, this process uses the proxy in cluster.yaml from here on.
    """
    wanted = version_to_download(options, file, available_versions)
    if wanted is None:
        return None
    if file.proxy:
        bundles.use_proxy(file.proxy, config_directory(options))
    # A cluster with trusted keys cannot use a download, so do not contact the site.
    patches = Patches(None if file.trusted_keys else sources, report.note)
    return patches.resolve(wanted)


async def check_host(spec: NodeSpec, *extra_checks: Awaitable[list[Check]]) -> list[Check]:
    """Run the agent's preflight checks and `extra_checks`, and return the warnings. Raises Refused for errors.

    Checks that `spec` ignores are left out. If it has no artifacts, the agent runs only those that need no bundle.
    """
    results = await asyncio.gather(run_agent_preflight(spec), *extra_checks)
    checks = [check for check in chain.from_iterable(results) if not _is_ignored(check.name, spec.ignored_checks)]
    errors = [check for check in checks if check.severity == "error"]
    if errors:
        lines = [f"preflight checks failed on {spec.node.name}:"]
        lines += ["  " + findings.describe(error, spec.node.name, "\n    ") for error in errors]
        raise Refused("\n".join(lines), "fix the errors, or pass --ignore-preflight-errors; nothing was changed")
    return checks


async def run_agent_preflight(spec: NodeSpec) -> list[Check]:
    answer = await run("kubefort-agent", "preflight", stdin=document.encode(spec))
    return document.decode(answer.stdout.encode(), list[Check], "the output of `kubefort-agent preflight`")
