"""Restore a whole cluster from a backup on this new host.

The coordinator's whole directory is prepared and verified under another name. Renaming it is the first change to the
host. The directory then holds the plan, from which a second run continues.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

from kubefort.errors import KubefortError, Refused, describe
from kubefort.kubeadm.addresses import canonical
from kubefort.model import document
from kubefort.model.hosts.status import Check
from kubefort.model.operations.restore import PLAN, RestorePlan, RestoreRequest
from kubefort.model.reports.fleet import NO_HOSTS
from kubefort.model.settings.cluster import Cluster
from kubefort.system import file_status, files, paths
from msgspec.structs import replace

from kfctl.actions.recovery import backup
from kfctl.actions.setup.init import check_host, join_first
from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client
from kfctl.cli.options import confirm
from kfctl.cli.source_options import Sources
from kfctl.local import coordinator_setup, disks, enrolment, kubectl, probes, staging, this_host
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded

CLEAN = f"run `kfctl reset`, `systemctl stop kubefort-coordinator` and `mv {paths.COORDINATOR} {paths.COORDINATOR}.old`"


@dataclasses.dataclass(frozen=True)
class RestoreOptions:
    """The backup, and the settings of this host. An empty `address` is autodetected.

    Most fields are copied to a RestoreRequest, which describes them. A setting that was not given is empty.
    """

    operator_config: Path
    source: str
    bundles: tuple[Path, ...] = ()
    identity: Path | None = None
    address: str = ""
    vip: str = ""
    endpoint: str = ""
    service_addresses: tuple[str, ...] = ()
    s3_endpoint: str = ""
    ignored: tuple[str, ...] = ()
    downloads: str = ""
    ca_cert_hashes: tuple[str, ...] = ()
    allow_unverified: bool = False

    @property
    def trust_flags(self) -> list[str]:
        """The flags with which `kubefort-coordinator` verifies the backup."""
        return [f"--ca-cert-hash={digest}" for digest in self.ca_cert_hashes]


def is_unfinished() -> bool:
    """Return whether an earlier run has changed this host and has not finished. Only root can tell."""
    plan = _read_earlier_plan()
    return plan is not None and not plan.finished and not coordinator_setup.is_replica()


def begin(
    options: RestoreOptions, sources: Sources, secret: Callable[[], str], report: Reporter, *, yes: bool, dry_run: bool
) -> RestorePlan | None:
    """Run the checks, ask, and put the restored state in place, unless an earlier run has done so.

    Return the plan to pass to `finish`, or None in a dry run. Call this outside the event loop: it may download.
    """
    disks.require_data()
    earlier_plan = _read_earlier_plan()
    if earlier_plan is not None:
        _require_same_request(earlier_plan, options)
        if dry_run:
            report.result("Dry run. The unfinished restore on this host would continue.", status="dry-run")
            return None
        return earlier_plan
    with workspace() as work:
        plan = _prepare(options, sources, secret(), work, report, dry_run=dry_run)
        if dry_run:
            _print_dry_run(plan, report)
            return None
        report.note("\n  ".join(("all checks have passed; note that:", *plan.consequences)))
        if not yes:
            confirm(f"Restore cluster {plan.spec.cluster.name} on {plan.request.facts.hostname}?")
        _commit(work, plan)
    return plan


def _read_earlier_plan() -> RestorePlan | None:
    """Return the plan of an earlier restore on this host, or None if the coordinator state is not from one."""
    file = paths.COORDINATOR / PLAN
    has_state = file_status.is_visible(paths.DATABASE) or file_status.is_visible(paths.REPLICA)
    if not has_state or not file_status.exists(file):
        return None
    return document.decode(file.read_bytes(), RestorePlan, PLAN)


def _require_same_request(plan: RestorePlan, options: RestoreOptions) -> None:
    """Raise Refused if an argument differs from that of the unfinished restore. Arguments may be omitted."""
    earlier = plan.request
    pairs = (
        (options.source, earlier.source),
        (options.address, earlier.facts.address),
        (options.vip, earlier.vip),
        (options.endpoint, earlier.endpoint),
        (options.service_addresses, earlier.service_addresses),
    )
    if any(new and new != old for new, old in pairs):
        raise Refused(
            "this host has an unfinished restore with another backup or other addresses",
            f"to continue it, run `kfctl restore` without arguments; to start over, {CLEAN}",
        )


@contextlib.contextmanager
def workspace(purpose: str = "restore") -> Iterator[Path]:
    """Yield a new directory. Its name is unique, because the child of a killed kfctl may still write to an old one."""
    for leftover in list(paths.INCOMING.glob(f"{purpose}-*")):
        staging.discard(leftover)
    files.make_directory(paths.INCOMING, 0o700)
    work = Path(tempfile.mkdtemp(dir=paths.INCOMING, prefix=f"{purpose}-"))
    try:
        yield work
    finally:
        staging.discard(work)


def _prepare(
    options: RestoreOptions, sources: Sources, secret: str, work: Path, report: Reporter, *, dry_run: bool
) -> RestorePlan:
    """Fill `work` and run all checks. A dry run downloads no bundle, and so skips the checks that need one."""
    bundles.require_for_this_host(options.bundles)
    request = asyncio.run(_build_request(options))
    report.note(f"verifying {options.source}")
    plan = asyncio.run(_prepare_state(work, request, secret))
    # Only the backup tells on which of this host's networks the cluster is. Start again if that is another one.
    vip = plan.spec.cluster.vip
    cluster_addresses = (*plan.lost, vip.address if vip else "")
    corrected_request = asyncio.run(_build_request(options, near=cluster_addresses))
    if corrected_request.facts.address != request.facts.address:
        request = corrected_request
        staging.discard(work)
        plan = asyncio.run(_prepare_state(work, request, secret))

    if plan.missing_bundles and options.bundles:
        version = plan.missing_bundles[0]
        raise Refused(
            f"the cluster needs the bundle for Kubernetes {version}, and --bundle names another version",
            f"pass that bundle with --bundle, or omit --bundle to download it; see `kfctl bundle create {version}`",
        )
    asyncio.run(_run_checks(plan))
    if not plan.missing_bundles:
        return plan
    bundles.require_download_allowed(replace(plan.spec.cluster, trusted_keys=plan.trusted_keys))
    if dry_run:
        return plan
    # Download the missing bundles, and then prepare and check everything again with them.
    bundles.use_proxy(plan.spec.cluster.proxy, work)
    for version in plan.missing_bundles:
        cluster = replace(plan.spec.cluster, kubernetes_version=version)
        directory = bundles.download(cluster, sources, report, keep=request.bundles)
        request = replace(request, bundles=(*request.bundles, str(directory)))
    staging.discard(work)
    plan = asyncio.run(_prepare_state(work, request, secret))
    asyncio.run(_run_checks(plan))
    return plan


async def own_address(options: RestoreOptions, near: Iterable[str] = ()) -> str:
    """Return the address at which the other hosts reach this one, such as those at `near`. Raises InvalidInput."""
    if options.address:
        return await this_host.check_address(options.address)
    spec = enrolment.stored_spec()
    return await this_host.advertise_address(near=(options.vip, spec.node.address if spec else "", *near))


async def _build_request(options: RestoreOptions, near: Iterable[str] = ()) -> RestoreRequest:
    return RestoreRequest(
        source=options.source,
        facts=await this_host.facts(await own_address(options, near)),
        networks=await this_host.networks(),
        bundles=tuple(map(str, options.bundles)),
        vip=options.vip,
        endpoint=options.endpoint,
        service_addresses=options.service_addresses,
        ignored_checks=options.ignored,
        s3_endpoint=options.s3_endpoint,
        downloads=options.downloads,
        ca_cert_hashes=options.ca_cert_hashes,
    )


async def _prepare_state(work: Path, request: RestoreRequest, secret: str) -> RestorePlan:
    """Have `kubefort-coordinator` verify the backup and write the restored state to `work`."""
    arguments = ("--state-dir", str(work), "--log-level", "error", "prepare-restore")
    stdin = f"{secret}\n{document.encode(request).decode()}\n"
    answer = await coordinator_setup.call(
        "cannot restore the cluster", *arguments, stdin=stdin, timeout=backup.TIMEOUT_S
    )
    return document.decode(answer, RestorePlan, "the output of `kubefort-coordinator prepare-restore`")


async def _run_checks(plan: RestorePlan) -> None:
    """Raise Refused if a preflight check fails, the old control plane still runs, or an external etcd does not."""
    await check_host(plan.spec, _check_old_control_plane(plan), _check_external_etcd(plan.spec.cluster))


async def _check_old_control_plane(plan: RestorePlan) -> list[Check]:
    facts = plan.request.facts
    own_addresses = {canonical(address) for address in (facts.address, *facts.addresses)}
    old_addresses = [address for address in plan.lost if canonical(address) not in own_addresses]
    responding = await probes.listening(itertools.product(old_addresses, probes.PORTS), probes.trusting(plan.cas))
    if not responding:
        return []
    message = (
        f"the old control plane still responds at {', '.join(responding)}; a restore would create a second cluster"
    )
    hint = "power those hosts off, or run `kfctl restore` on one of them, which keeps their data"
    return [Check("OldControlPlane", "error", message, hint)]


async def _check_external_etcd(cluster: Cluster) -> list[Check]:
    urls = [urlsplit(endpoint) for endpoint in cluster.external_etcd]
    if not urls or await probes.listening((url.hostname or "", url.port or 443) for url in urls):
        return []
    message = f"the external etcd does not respond at {', '.join(cluster.external_etcd)}"
    return [Check("ExternalEtcd", "error", message, "start or restore it first; Kubefort does not change it")]


def _print_dry_run(plan: RestorePlan, report: Reporter) -> None:
    steps = [f"Download Kubernetes {bundle}, and run the remaining checks" for bundle in plan.missing_bundles]
    steps += [f"Set up the coordinator on {plan.request.facts.hostname}", *plan.steps]
    steps_section = "\n  ".join(("Dry run. These steps would run:", *steps))
    notes_section = "\n  ".join(("Note that:", *plan.consequences))
    report.result(f"{steps_section}\n{notes_section}", status="dry-run", steps=steps, warnings=plan.consequences)


def _commit(work: Path, plan: RestorePlan) -> None:
    """Make `work`, with the plan in it, the coordinator's directory."""
    files.write(work / PLAN, document.encode(plan), 0o600)
    try:
        if file_status.is_dir(paths.COORDINATOR) and any(
            paths.COORDINATOR.iterdir()
        ):  # it has no state, but may have keys
            files.set_aside(paths.COORDINATOR, f"{paths.COORDINATOR.name}.before-restore")
        work.replace(paths.COORDINATOR)
    except OSError as error:
        hint = f"if it is a mount point, mount that file system at {paths.STATE} instead"
        raise KubefortError(f"cannot replace {paths.COORDINATOR}: {describe(error)}", hint) from error
    files.sync_directory(paths.STATE)


async def finish(plan: RestorePlan, options: RestoreOptions, timeout: float, report: Reporter) -> bool:
    """Start the coordinator, enrol this host, and follow the operation. Every step can be repeated.

    Returns False, and prints no result, if the operation had already succeeded without the command that began it.
    """
    host = plan.request.facts.hostname
    address = plan.request.facts.address
    # Delete the bundles that were downloaded for the restore, but not the operator's own directories.
    for directory in map(Path, plan.request.bundles):
        if directory.parent == paths.INCOMING:
            staging.discard(directory)
    report.note(f"setting up the coordinator on {host} at {address}")
    async with Client(await coordinator_setup.coordinator(address, options.operator_config)) as client:
        # An operation that succeeded long ago is no longer listed.
        operations = (await client.overview(NO_HOSTS)).operations
        is_unfinished = any(
            operation.id == plan.operation and operation.status != "succeeded" for operation in operations
        )
        if is_unfinished:
            await client.resume(plan.operation, options.ignored)
            await join_first(client, host, address, options.ignored, report)
            raise_unless_succeeded(await follow(lambda: client.states(plan.operation), report, timeout))
    await kubectl.set_up(report)
    files.write(paths.COORDINATOR / PLAN, document.encode(replace(plan, finished=True)), 0o600)
    if not is_unfinished:
        report.note(f"an earlier restore on this host has already ended\n{_next_steps(plan)}")
        return False
    text = f"The cluster is restored, with {host} as its only control-plane host.\n\n{_next_steps(plan)}"
    report.result(text, status="restored", host=host, address=address, workers=plan.workers)
    return True


def _next_steps(plan: RestorePlan) -> str:
    address = plan.request.facts.address
    lines = []
    if plan.workers:
        has_old_address = canonical(address) in map(canonical, plan.lost)
        if has_old_address:
            lines.append("Surviving workers return by themselves within a few minutes.")
        else:
            lines.append(f"On each surviving worker:   kfctl address reconnect {address}")
        lines.append("For each lost worker:       kfctl node remove HOST --force --no-drain")
    lines += [
        "Confirm who has access:     kfctl restore",
        "Add hosts:                  kfctl token create --role control-plane|worker",
        "Then save a new backup:     kfctl backup FILE",
    ]
    return "\n".join(lines)
