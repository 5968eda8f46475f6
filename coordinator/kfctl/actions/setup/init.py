"""The steps of `kfctl init`. Each step is skipped if it is already done, so the command is safe to re-run."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain
from pathlib import Path

import click
from kubefort import findings
from kubefort.config import addon_files, host_files, loader, power
from kubefort.config.loader import ClusterFile
from kubefort.diagnosis import releases
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.addresses import host_port, network_of
from kubefort.model import document
from kubefort.model.access import TOKEN_LIFETIME_S
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.operations.operation import ApplyArguments, BootstrapArguments, OperationState
from kubefort.model.releases.bundle import MANIFEST, read_manifest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.reports.health import ALLOW_WORKLOADS, COMPLETE_PHASE
from kubefort.model.reports.overview import Overview
from kubefort.model.settings import named_addons
from kubefort.model.settings.cluster import ACROSS_SUBNETS_HINT, CONTROL_PLANE, WORKER, Cluster, HostEntry, Role
from kubefort.model.settings.host_files import with_sources, with_stored_bmcs
from kubefort.pki import identity
from kubefort.system import paths
from kubefort.system.process import run
from msgspec.structs import replace

from kfctl.actions.settings import apply
from kfctl.actions.setup.init_config import InitOptions, differences, requested_cluster, version_to_download
from kfctl.actions.setup.join import needs_plugin
from kfctl.actions.upgrades import bundles
from kfctl.api import credentials
from kfctl.api.client import Client
from kfctl.bundle.patches import Patches
from kfctl.cli.options import Output, confirm
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, disks, kubectl, this_host
from kfctl.local.enrolment import EnrolledHost, JoinTarget, enrol, enrolled, own_state, same_cluster, start_agent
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


async def init(options: InitOptions, timeout: float, output: Output) -> None:
    """Set up the coordinator, add the bundles, start the bootstrap, enrol this host, and follow the operation."""
    this_host.require_root("init")
    disks.require_data()
    report = reporter(output)
    try:
        with this_host.exclusive_lock("init", "wait for it to finish, or run `kfctl operation watch`"):
            file, host = read_input(options, report.note)
            address = await own_address(options, file, host)
            await require_one_subnet(options, file, address)
            report.note(f"setting up the coordinator on {host} at {address}")
            operator_credentials = await coordinator_setup.coordinator(address, options.operator_config)
            async with Client(operator_credentials) as client:
                await _init(options, file, host, address, client, timeout, report)
    finally:
        report.close()


async def _init(
    options: InitOptions, file: ClusterFile, host: str, address: str, client: Client, timeout: float, report: Reporter
) -> None:
    member = enrolled()
    if member is not None:
        same_cluster(member, client.operator.identity.ca)
    overview = await client.overview(NO_HOSTS)
    earlier = _bootstrap(overview)
    if earlier is not None and earlier.status == "succeeded" and overview.summary.hosts:
        if member is None:
            raise Refused(
                f"the cluster already exists, and {host} is not a member",
                f"run `kfctl token create --role control-plane --host {host}`, then run the printed command here",
            )
        if member.identity.lifetime_remaining <= 0:
            await join_first(client, host, address, options.ignored, report)
            report.result(f"{host} was readmitted to the cluster.", host=host, status="readmitted")
            return
        await kubectl.set_up(report)
        listed = {addon.name for addon in overview.addons}
        if options.basic_addons and (absent := " and ".join(each for each in named_addons.BASIC if each not in listed)):
            report.note(f"warning: --basic-addons is ignored; run `kfctl config edit`, and add {absent} to `addons`")
        report.result(f"The cluster already exists and was not changed.\n{_next_steps()}", status="unchanged")
        return
    operation = await _operation(options, file, host, client, overview, timeout, report)
    for warning in operation.warnings:
        report.note(f"warning: {warning}")
    member = await _enrol_first(client, host, address, options.ignored, report)
    others = [entry for entry in file.hosts if entry.name != host]
    await invite(client, address, others, report)  # they can join while this host's agent starts
    await start_agent(member)
    last = await follow(lambda: client.states(operation.id), report, timeout)
    raise_unless_succeeded(last)
    await kubectl.set_up(report)
    for each in releases.of_containerd(await client.overview(NO_HOSTS)):
        report.note(f"warning: {each.message}; {each.detail}")
    commands = {role: await join_command(client, role) for role in (CONTROL_PLANE, WORKER)}
    if _lacks_workload_host(overview := await client.overview(NO_HOSTS)):
        report.note(f"warning: {NO_WORKLOAD_HOST}")
    if waiting := ", ".join(addon.name for addon in overview.addons if addon.pending):
        report.note(f"warning: add-ons are not ready: {waiting}. Fix the cause above, then run:\n{named_addons.RETRY}")
    report.result(_finished(last, commands), status="created", host=host, joinCommands=commands)


def _lacks_workload_host(overview: Overview) -> bool:
    cluster = overview.cluster
    return cluster is not None and not cluster.control_plane_workloads and not overview.summary.roles.get(WORKER)


async def invite(client: Client, address: str, others: Sequence[HostEntry], report: Reporter) -> None:
    """Open the coordinator's ports at `address` for the hosts that the bootstrap waits for, and print join commands."""
    if others:
        await coordinator_setup.open_ports(address)
        names = ", ".join(entry.name for entry in others)
        roles = [entry.role for entry in others]
        report.note(f"the bootstrap also needs {names}; on each host, run the command for its role:")
        for role in dict.fromkeys(roles):
            report.note(f"{role}: {await join_command(client, role, roles.count(role))}")


def read_input(options: InitOptions, note: Callable[[str], None]) -> tuple[ClusterFile, str]:
    """Return cluster.yaml (or the defaults) and this host's name. A file that lists hosts must include this one."""
    host = this_host.hostname()
    bundles.require_for_this_host(options.bundles)
    if options.cluster_file is None:
        return ClusterFile(api_version="kubefort.dev/v1", kind="Cluster"), host
    file, warnings = loader.load(options.cluster_file)
    host_files.read(file, config_directory(options))
    power.read(file.hosts, config_directory(options))
    addon_files.read(file, config_directory(options))
    bundles.require_signed(options.bundles, file.trusted_keys)
    for warning in warnings:
        note(f"warning: {warning}")
    own_entry = next((entry for entry in file.hosts if entry.name == host), None)
    if file.hosts and (own_entry is None or own_entry.role != CONTROL_PLANE):
        planes = ", ".join(entry.name for entry in file.hosts if entry.role == CONTROL_PLANE)
        raise InvalidInput(
            f"{options.cluster_file}: this host ({host}) is not one of the control-plane hosts ({planes})",
            "run `kfctl init` on one of those hosts, or add this host to the file",
        )
    return file, host


async def own_address(options: InitOptions, file: ClusterFile, host: str) -> str:
    """Return the advertise address: from the flag or the file, else from an earlier init, else autodetected."""
    named = options.address or next((entry.address for entry in file.hosts if entry.name == host), "")
    if named:
        return await this_host.check_address(named)
    if options.operator_config.is_file():
        earlier = credentials.load(options.operator_config).address.rpartition(":")[0].strip("[]")
        if earlier in await this_host.addresses():
            return earlier
    vip = options.vip or (file.vip.address if file.vip else "")
    endpoint = file.endpoint.rpartition(":")[0].strip("[]")
    return await this_host.advertise_address(near=(*(entry.address for entry in file.hosts), vip, endpoint))


async def require_one_subnet(options: InitOptions, file: ClusterFile, own: str) -> None:
    """Raise Refused if the file puts a layer 2 virtual IP on hosts of several subnets. Each host checks again later."""
    is_layer2 = file.vip.mode == "layer2" if file.vip else bool(options.vip)
    others = [host for host in file.hosts if host.role == CONTROL_PLANE and host.address not in ("", own)]
    if not is_layer2 or not others or {"all", "virtualip-subnet"} & {name.lower() for name in options.ignored}:
        return
    if not network_of(own, await this_host.networks()):  # only a probe shows whether VRRP passes the gateway of a /32
        return
    for other in others:
        if await this_host.is_behind_gateway(other.address, own):
            raise Refused(
                f"cannot use a layer 2 virtual IP: this host ({own}) reaches {other.name} ({other.address}) only "
                "through a router",
                f"{ACROSS_SUBNETS_HINT}; nothing was changed",
            )


def _bootstrap(overview: Overview) -> OperationState | None:
    """Return the newest bootstrap or adopt operation, or None if no cluster exists."""
    found = [
        operation for operation in overview.operations if operation.kind in ("bootstrap", "adopt") and overview.cluster
    ]
    return max(found, key=lambda operation: operation.created, default=None)


async def _operation(
    options: InitOptions,
    file: ClusterFile,
    host: str,
    client: Client,
    overview: Overview,
    timeout: float,
    report: Reporter,
) -> OperationState:
    """Return the running bootstrap. Resume a stopped one or start a new one if necessary."""
    await _add_bundles(options, file.trusted_keys, client, report)
    earlier = _bootstrap(overview)
    if earlier is None or overview.cluster is None:
        return await _start(options, file, host, await _settings(options, file, client, report), client, report)
    if earlier.status == "running":
        report.note(f"{earlier.title} is already running")
        return earlier
    if await _is_cluster_complete(client, earlier) and overview.addons:  # the bootstrap stopped at an add-on
        if options.cluster_file:  # which the file may fix
            flags = replace(apply.NO_FLAGS, basic_addons=options.basic_addons)
            flags = replace(flags, confirmed=await _confirm_losses(client, options.cluster_file, flags, options.yes))
            for step in (await apply.send(client, options.cluster_file, dry_run=False, flags=flags)).operations:
                raise_unless_succeeded(await follow(partial(client.states, step.id), report, timeout))
    elif options.names_cluster:
        cluster = await _settings(options, file, client, report)
        changed = differences(overview.cluster, cluster)
        if changed or file.hosts:
            report.note(f"restarting the unfinished bootstrap with new settings: {', '.join(changed) or 'hosts'}")
            return await _start(options, file, host, cluster, client, report)
    report.note(f"resuming: {earlier.title}")
    return await client.resume(earlier.id, options.ignored)


async def _is_cluster_complete(client: Client, bootstrap: OperationState) -> bool:
    phases = (await client.whole(bootstrap)).phases
    return any((phase.name, phase.status) == (COMPLETE_PHASE, "done") for phase in phases)


async def _confirm_losses(client: Client, file: Path, flags: ApplyArguments, yes: bool) -> tuple[str, ...]:
    """List what applying the file loses, and return the messages. Raises Refused unless the operator agrees."""
    lost = losses.of(plan.operations) if (plan := await apply.preview(client, file, flags)) else ()
    for section in losses.sections(lost):
        click.echo(section, err=True)
    if lost and not yes:
        confirm(f"Apply {file}?")
    return tuple(each.message for each in lost)


async def _settings(options: InitOptions, file: ClusterFile, client: Client, report: Reporter) -> Cluster:
    """Return the requested settings, after storing the files that they refer to in the coordinator."""
    cluster, warnings = requested_cluster(options, file, [b.kubernetes_version for b in await client.bundles()])
    for warning in warnings:
        report.note(f"warning: {warning}")
    directory = config_directory(options)
    stored = await client.store_files(host_files.read(cluster, directory) | addon_files.read(cluster, directory))
    return addon_files.with_stored(with_sources(cluster, lambda source: stored.get(source, source)), stored)


async def _start(
    options: InitOptions, file: ClusterFile, host: str, cluster: Cluster, client: Client, report: Reporter
) -> OperationState:
    """Store the BMCs' credentials, and start a new bootstrap."""
    stored = await client.store_files(power.read(file.hosts, config_directory(options)))
    request = arguments(options, replace(file, hosts=with_stored_bmcs(file.hosts, stored)), cluster, host)
    report.note(f"creating cluster {cluster.name} with Kubernetes {cluster.kubernetes_version}")
    return await client.start("bootstrap", request)


def config_directory(options: InitOptions) -> Path:
    """Return the directory at which relative paths in cluster.yaml start."""
    return options.cluster_file.absolute().parent if options.cluster_file else Path.cwd()


def arguments(options: InitOptions, file: ClusterFile, cluster: Cluster, host: str) -> BootstrapArguments:
    """Build the bootstrap request."""
    return BootstrapArguments(
        cluster=cluster,
        first=host,
        hosts=file.hosts,
        ignored_checks=options.ignored,
    )


async def _add_bundles(options: InitOptions, keys: tuple[str, ...], client: Client, report: Reporter) -> None:
    for directory in options.bundles:
        report.note(f"adding bundle {directory}")
        version = await bundles.add(client, directory, keys)
        report.note(f"added the bundle for Kubernetes {version}")


async def join_first(client: Client, host: str, address: str, ignored: tuple[str, ...], report: Reporter) -> None:
    """Enrol this host like any other, with a single-use token, and start its agent."""
    await start_agent(await _enrol_first(client, host, address, ignored, report))


async def _enrol_first(
    client: Client, host: str, address: str, ignored: tuple[str, ...], report: Reporter
) -> EnrolledHost:
    member = enrolled()
    if member is not None:
        try:
            await own_state(member)
        except Refused:
            member = None
    if member is None:
        report.note(f"enrolling {host}")
        token = (await client.create_token(CONTROL_PLANE, 3600.0, 1, host)).token
        target = JoinTarget(
            address, paths.ENROLMENT_PORT, token, identity.certificate_hash(client.operator.identity.ca)
        )
        member = await enrol(target, address, ignored)
    return member


async def join_command(client: Client, role: str, uses: int = 1, host: str = "") -> str:
    """Create a token and return the join command for a new host of `role`, or only for the one named `host`."""
    return (await client.create_token(role, TOKEN_LIFETIME_S, uses, host)).join_command


def _finished(last: OperationState, commands: dict[Role, str]) -> str:
    lines = [
        INSTALL_PLUGIN if needs_plugin(last) else "The cluster is ready.",
        "",
        "To add a host, run one of these commands on it (single use, valid for 24h):",
        "",
    ]
    for role, command in commands.items():
        lines += [f"  {role}:", f"    {command}", ""]
    return "\n".join([*lines, _next_steps()])


def _next_steps() -> str:
    return "\n".join(
        (
            "Create more join commands:  kfctl token create --role control-plane|worker",
            "Check the cluster:          kfctl status",
            "Use the cluster:            kubectl get nodes",
        )
    )


async def dry_init(options: InitOptions, output: Output, sources: Sources | None = None) -> None:
    """Validate the input and print the steps. If the coordinator is already set up, include the phases it plans."""
    report = reporter(output)
    file, host = read_input(options, report.note)
    address = await own_address(options, file, host)
    await require_one_subnet(options, file, address)
    known = [read_manifest(directory).kubernetes_version for directory in options.bundles]
    running = options.operator_config.is_file()
    phases: list[str] = []
    stored: list[str] = []
    if running:
        async with Client(credentials.load(options.operator_config)) as client:
            overview = await client.overview(NO_HOSTS)
            earlier = _bootstrap(overview)
            if earlier is not None and earlier.status != "aborted":
                report.result(
                    f"{earlier.title}: {earlier.status}; `kfctl init` would continue this operation", status="unchanged"
                )
                return
            stored = [bundle.kubernetes_version for bundle in await client.bundles()]
    missing = _missing_version(options, file, known + stored, sources, report)
    cluster, warnings = requested_cluster(options, file, [missing] if missing else known + stored)
    if cluster.kubernetes_version in stored:  # the coordinator rejects a dry run without the bundle
        async with Client(credentials.load(options.operator_config)) as client:
            planned = await client.start("bootstrap", arguments(options, file, cluster, host), dry_run=True)
        phases = [phase.title for phase in planned.phases]
    if missing:
        bundles.require_download_allowed(cluster)
    steps = [f"download Kubernetes {missing}"] if missing else []
    steps += [f"set up the coordinator on {host}: {host_port(address, paths.FLEET_PORT)}"] if not running else []
    steps += [f"add bundle {directory}" for directory in options.bundles]
    steps += [f"create cluster {cluster.name} with Kubernetes {cluster.kubernetes_version}", *phases]
    steps += [f"install add-on {addon.name}" for addon in cluster.addons if not phases]
    cluster = replace(
        cluster, addons=tuple(replace(addon, values={}) for addon in cluster.addons)
    )  # they can be secrets
    text = "\n".join(
        [*(f"warning: {w}" for w in warnings), "Dry run. These steps would run:", *(f"  {step}" for step in steps)]
    )
    report.result(text, status="dry-run", steps=steps, cluster=cluster)


def with_bundle(options: InitOptions, sources: Sources, output: Output) -> InitOptions:
    """Return `options`, with a downloaded bundle if none was given and the coordinator lacks the one it needs."""
    this_host.require_root("init")
    is_member = enrolled() is not None
    if options.bundles or (is_member and (paths.KUBERNETES / "admin.conf").exists()):
        return options
    report = reporter(output)
    file, host = read_input(options, lambda _: None)  # `init` prints the warnings
    stored = [path.parent.name for path in (paths.COORDINATOR / "bundles").glob(f"v*/{MANIFEST}")]
    version = _missing_version(options, file, stored, sources, report)
    if not version:
        return options
    cluster, _ = requested_cluster(options, file, [version])
    node = Node(host, asyncio.run(own_address(options, file, host)), CONTROL_PLANE)
    if not is_member:
        modules = named_addons.modules(cluster.addons)
        spec = NodeSpec(0, cluster, node, "enrolled", ignored_checks=options.ignored, modules=modules)
        for each in asyncio.run(check_host(spec)):
            report.note("warning: " + findings.describe(each, host, "\n    "))
    return dataclasses.replace(options, bundles=(bundles.download(cluster, sources, report),))


def _missing_version(
    options: InitOptions, file: ClusterFile, stored: list[str], sources: Sources | None, report: Reporter
) -> str:
    """Return the full version to download, or "". Requests use the proxy in cluster.yaml from here on."""
    wanted = version_to_download(options, file, stored)
    if wanted and file.proxy:
        bundles.use_proxy(file.proxy, config_directory(options))
    return wanted and Patches(None if file.trusted_keys else sources, report.note).resolve(wanted)


async def check_host(spec: NodeSpec, *more: Awaitable[list[Check]]) -> list[Check]:
    """Run the agent's preflight checks, and `more`, and return the warnings that `spec` does not ignore.

    Raises Refused for such an error. For a spec without artifacts, the agent runs only the checks that need no bundle.
    """

    async def ask() -> list[Check]:
        answer = await run("kubefort-agent", "preflight", stdin=document.encode(spec))
        return document.decode(answer.stdout.encode(), list[Check], "the output of `kubefort-agent preflight`")

    ignored = {name.lower() for name in spec.ignored_checks}
    found = chain.from_iterable(await asyncio.gather(ask(), *more))
    checks = [each for each in found if not ignored & {each.name.lower(), "all"}]
    if errors := [check for check in checks if check.severity == "error"]:
        lines = ("  " + findings.describe(error, spec.node.name, "\n    ") for error in errors)
        raise Refused(
            "\n".join((f"preflight checks failed on {spec.node.name}:", *lines)),
            "fix the errors, or pass --ignore-preflight-errors; nothing was changed",
        )
    return checks
