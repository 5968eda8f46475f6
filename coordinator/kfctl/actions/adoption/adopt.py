"""The steps of `kfctl adopt`. The command is safe to re-run."""

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click
import msgspec
import yaml
from kubefort.config import host_files, kubectl_yaml, loader, power, validation
from kubefort.config.loader import ClusterFile
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.certificates import CA_FILES, ETCD_CLIENT, SERVED_AT
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.kubeadm.upgrades import newest_patch
from kubefort.model.document import Object
from kubefort.model.hosts import coordinators
from kubefort.model.operations.operation import AdoptArguments, RestartArguments
from kubefort.model.reports.fleet import BRIEF_HOSTS
from kubefort.model.settings.cluster import CONTROL_PLANE, SETTINGS, HostEntry
from kubefort.model.settings.host_files import with_sources, with_stored_bmcs
from kubefort.pki.ca import issued_names
from kubefort.system import paths, tls
from kubefort.system.process import CommandFailed, run

from kfctl.actions.adoption.adopt_config import (
    NO_PROXY,
    KubeadmState,
    cluster_file,
    images,
    kubeadm_addons,
    left_to_owner,
    losses,
    mirrored,
    unseen_losses,
)
from kfctl.actions.adoption.adopt_fields import LostSetting
from kfctl.actions.adoption.adopt_pods import EDITS_CHECK, SettingKey
from kfctl.actions.setup.init import join_command, join_first
from kfctl.actions.upgrades import bundles
from kfctl.api.client import Client
from kfctl.cli.options import Output
from kfctl.local import coordinator_setup, disks, this_host
from kfctl.output.formatting import print_result
from kfctl.output.progress import Reporter, follow, raise_unless_succeeded, reporter

MAY_DIFFER = {name for name, setting in SETTINGS.items() if setting.adopt} | {"complete"}
"""Fields in which the operator's cluster.yaml may differ from the discovered configuration."""

_LEFT_TO_OWNER = (("dns", "none"), ("kube_proxy", NO_PROXY))
"""The values with which the operator keeps maintaining an add-on. They may differ too."""

EDIT = "run `kfctl adopt --dry-run >cluster.yaml`, edit the file, then run `kfctl adopt --config cluster.yaml`"

PLANNED = """\
The cluster was not changed. Adoption restarts containerd and the kubelet on one host at a time, which does not
affect running pods. It restarts only the static pods listed above. Afterwards, the CoreDNS pods are replaced once.
With three control-plane hosts, each then runs a coordinator; to keep one, set `store: sqlite` with --config.
To see the changes to each file: kfctl plan
To adopt the cluster:            re-run this command with --yes"""


@dataclass(frozen=True)
class AdoptOptions:
    """The flags of `kfctl adopt`. `proceed` is --yes; without it, the hosts only report what would change."""

    operator_config: Path
    cluster_file: Path | None
    bundles: tuple[Path, ...]
    ignored: tuple[str, ...]
    proceed: bool


@dataclass(frozen=True)
class _Adoption:
    """A checked adoption, to be run from the host at `address`. `credentials` has the files of BMCs and of S3."""

    state: KubeadmState
    file: ClusterFile
    host: str
    address: str
    credentials: Mapping[str, bytes]
    restarts_etcd: bool


async def adopt(options: AdoptOptions, timeout: float, output: Output, *, dry_run: bool) -> None:
    """Read the cluster, set up a coordinator here, and follow the operation."""
    this_host.require_root("adopt")
    disks.require_data()
    bundles.require_for_this_host(options.bundles)
    state = await _read_cluster()
    host = this_host.hostname()
    discovered = cluster_file(state)
    discovered_text = kubectl_yaml.dump(discovered, sort_keys=False)
    if dry_run and options.cluster_file is None:
        _print_discovered(state, discovered, discovered_text, output)
        return

    file = _settings(discovered_text, options.cluster_file)
    for problem in validation.validate(file.cluster(), file.hosts):
        click.echo(f"warning: {problem}", err=True)
    bundles.require_signed(options.bundles, file.trusted_keys)
    lost = _all_losses(state, left_to_owner(file.dns, file.kube_proxy))
    require_decisions(lost, yaml.safe_load(discovered_text), file, options.ignored)
    address = _control_plane_address(file, host)
    credentials: dict[str, bytes] = {}
    if options.cluster_file:
        directory = options.cluster_file.parent
        credentials = power.read(file.hosts, directory) | host_files.read(file, directory)
    if dry_run:
        print_result(output, f"{options.cluster_file} matches this cluster", "dry-run", clusterFile=discovered_text)
        return

    restarts_etcd = False
    if options.proceed and output == "text" and sys.stdin.isatty():
        file = _ask_for_coordinators(file)
        restarts_etcd = _ask_for_restart(state)
    adoption = _Adoption(state, file, host, address, credentials, restarts_etcd)
    with contextlib.closing(reporter(output)) as report:
        await _run_adoption(adoption, options, timeout, report)
        if options.proceed:
            text = "The cluster is adopted. Do not run kubeadm on its hosts any more. To check it, run: kfctl status"
            report.result(text, status="adopted")
        else:
            report.result(PLANNED, status="planned")


def _print_discovered(state: KubeadmState, discovered: Object, text: str, output: Output) -> None:
    """Print the discovered cluster.yaml, and warn of its errors and of the settings that it lacks."""
    lost = _all_losses(state, left_to_owner(discovered.get("dns"), discovered.get("kubeProxy")))
    _, errors, _ = loader.problems(text, "cluster.yaml")
    for warning in (*errors, *(loss.message for loss in lost)):
        click.echo(f"warning: {warning}", err=True)
    print_result(output, text, "dry-run", clusterFile=text)


def _all_losses(state: KubeadmState, unmanaged_addons: Collection[str]) -> list[LostSetting]:
    return [*losses(state), *unseen_losses(state, unmanaged_addons)]


def _control_plane_address(file: ClusterFile, host: str) -> str:
    """Return the address of this host's node. Raises Refused unless that is a control-plane node."""
    for entry in file.hosts:
        if entry.name == host and entry.role == CONTROL_PLANE and entry.address:
            return entry.address
    raise Refused(
        f"no control-plane node has this host's name, {host}",
        "run the command on a control-plane host whose hostname, or kubelet's --hostname-override, names its node",
    )


async def _run_adoption(adoption: _Adoption, options: AdoptOptions, timeout: float, report: Reporter) -> None:
    """Set up the coordinator, start the operation, enrol this host, and follow the operation."""
    file = adoption.file
    arguments = _adopt_arguments(adoption, options)
    with this_host.exclusive_lock("adopt", "wait for it to finish, or run `kfctl operation watch`"):
        report.note(f"setting up the coordinator on {adoption.host} at {adoption.address}")
        operator = await coordinator_setup.coordinator(adoption.address, options.operator_config)
        async with Client(operator) as client:
            for directory in options.bundles:
                version = await bundles.add(client, directory, file.trusted_keys)
                report.note(f"added the bundle for Kubernetes {version}")
            stored = await client.store_files(adoption.credentials)
            hosts = with_stored_bmcs(file.hosts, stored)
            cluster = with_sources(arguments.cluster, lambda source: stored.get(source, source))
            operation = await client.start("adopt", msgspec.structs.replace(arguments, cluster=cluster, hosts=hosts))
            for warning in operation.warnings:
                report.note(f"warning: {warning}")
            await join_first(client, adoption.host, adoption.address, options.ignored, report)
            enrolled_names = {host.name for host in (await client.overview(BRIEF_HOSTS)).hosts}
            missing_hosts = [entry for entry in file.hosts if entry.name not in enrolled_names]
            await _invite(client, adoption.address, missing_hosts, report)
            raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
            await _retire_founders(client, adoption.state, report, timeout, restarts=adoption.restarts_etcd)


def _adopt_arguments(adoption: _Adoption, options: AdoptOptions) -> AdoptArguments:
    state = adoption.state
    file = adoption.file
    unmanaged_addons = left_to_owner(file.dns, file.kube_proxy)
    return AdoptArguments(
        cluster=file.cluster(),
        first=adoption.host,
        hosts=file.hosts,
        ignored_checks=options.ignored,
        kubelet=state.kubelet,
        proceed=options.proceed,
        images=tuple((name, tag) for name, tag in images(state) if name not in unmanaged_addons),
        addons=tuple(state.addon_objects),
        mirrored=mirrored(state),
    )


def _describe_founders(state: KubeadmState) -> str:
    """Say why etcd needs a restart, and what that costs. An API server uses only the member on its own host."""
    hosts = ", ".join(state.founders)
    keeps_quorum = len(state.pods_of("etcd")) >= 3
    cost = f"API requests that your load balancer sends to {hosts}" if keeps_quorum else "all API requests"
    return f"etcd on {hosts} founds an empty cluster if its data vanishes, until a restart that interrupts {cost}"


def _ask_for_restart(state: KubeadmState) -> bool:
    if not state.founders:
        return False
    return click.confirm(f"{_describe_founders(state)}. Restart it at the end?", default=True, err=True)


async def _retire_founders(
    client: Client, state: KubeadmState, report: Reporter, timeout: float, *, restarts: bool
) -> None:
    """Restart the etcd members that would found a new cluster if they lost their data.

    Without `restarts`, only warn of them.
    """
    if restarts:
        report.note("the cluster is adopted; restarting etcd")
        operation = await client.start("restart", RestartArguments(component="etcd", hosts=state.founders))
        raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
    elif state.founders:
        command = "kfctl restart etcd" + "".join(f" --host {host}" for host in state.founders)
        report.note(
            f"warning: {_describe_founders(state)}; after the adoption, run `{command}` when that is acceptable"
        )


def _ask_for_coordinators(file: ClusterFile) -> ClusterFile:
    """Return the file with the operator's choice between one coordinator and several, unless it has one already."""
    control_planes = [host.name for host in file.hosts if host.role == CONTROL_PLANE]
    if (
        file.store != "auto"
        or not file.cluster().may_replicate
        or len(control_planes) < coordinators.MIN_CONTROL_PLANES
    ):
        return file
    click.echo(
        f"{coordinators.notice(control_planes)}. With one coordinator, kfctl stops if this host is lost.", err=True
    )
    wants_several = click.confirm("Run a coordinator on every control-plane host?", default=True, err=True)
    return file if wants_several else msgspec.structs.replace(file, store="sqlite")


async def _invite(client: Client, address: str, hosts: Sequence[HostEntry], report: Reporter) -> None:
    """Open the coordinator's ports, and print a join command for each node. No other token admits a Node's name."""
    if hosts:
        await coordinator_setup.open_ports(address)
        report.note("the adoption also needs these hosts; on each one, run its own command:")
        for host in hosts:
            report.note(f"{host.name}: {await join_command(client, host.role, host=host.name)}")


def _settings(discovered_text: str, operator_file: Path | None) -> ClusterFile:
    """Return the discovered configuration, or the operator's file if it describes the same cluster."""
    # `errors` count only if the discovered configuration is used, because the operator's file may correct them.
    discovered, errors, _ = loader.problems(discovered_text, "cluster.yaml")
    if discovered is None:
        raise InvalidInput("\n".join(errors), EDIT)
    if unfixable_errors := _unfixable_errors(discovered):
        raise Refused("\n".join(unfixable_errors), "nothing was changed; change these settings with kubeadm first")
    if operator_file is not None:
        file, _ = loader.load(operator_file)
    elif errors:
        raise InvalidInput("\n".join(errors), EDIT)
    else:
        file = discovered
    # The file may name only the minor version. If the running version matches it, use that full version.
    if file.kubernetes_version and newest_patch(file.kubernetes_version, [discovered.kubernetes_version]):
        file = msgspec.structs.replace(file, kubernetes_version=discovered.kubernetes_version)
    if mismatches := _mismatched_fields(file, discovered):
        hint = f"{EDIT}; change other settings with `kfctl apply` after the adoption"
        raise InvalidInput(f"{operator_file}: {', '.join(mismatches)} must match the running cluster", hint)
    if any(component.run_mode != "static-pod" for component in file.components.values()):
        hint = "change it with `kfctl apply` afterwards"
        raise InvalidInput(f"{operator_file}: cannot change runMode during adoption", hint)
    return file


def _mismatched_fields(file: ClusterFile, discovered: ClusterFile) -> list[str]:
    """Return the fields of cluster.yaml in which `file` differs from the cluster, although it must not."""
    may_differ = MAY_DIFFER | {name for name, value in _LEFT_TO_OWNER if getattr(file, name) == value}
    mismatches = []
    for field in msgspec.structs.fields(file):
        if field.name not in may_differ and getattr(file, field.name) != getattr(discovered, field.name):
            mismatches.append(field.encode_name)
    return mismatches


def _unfixable_errors(discovered: ClusterFile) -> list[str]:
    """Return the errors that editing cluster.yaml cannot fix, because the file must match the cluster."""
    editable_fields = tuple(
        field.encode_name for field in msgspec.structs.fields(discovered) if field.name in MAY_DIFFER
    )
    errors = (
        problem
        for problem in validation.validate(discovered.cluster(), discovered.hosts)
        if problem.severity == "error"
    )
    return [str(error) for error in errors if not error.path.startswith(editable_fields)]


def require_decisions(
    lost: Sequence[LostSetting], discovered: Object, file: ClusterFile, ignored: Sequence[str]
) -> None:
    """Raise Refused if the cluster has a setting that `file` does not mention, unless its check is ignored.

    This covers the settings in `lost`, and those of the components in the `discovered` cluster.yaml.
    """
    possible_losses = list(lost)
    for name in CONTROL_PLANE_COMPONENTS:
        for field, key in _mentioned_settings(discovered.get("components", {}).get(name, {})):
            setting = f"{field} {key}".rstrip()
            possible_losses.append(
                LostSetting(EDITS_CHECK, f"{name}: {setting} is missing from the file", name, field, key)
            )

    ignored_checks = {name.lower() for name in ignored}
    components_in_file = msgspec.to_builtins(file.components)
    undecided = []
    for loss in possible_losses:
        is_ignored = "all" in ignored_checks or loss.check.lower() in ignored_checks
        is_in_file = (loss.field, loss.key) in _mentioned_settings(components_in_file.get(loss.component, {}))
        if not is_ignored and not is_in_file:
            undecided.append(loss)
    if not undecided:
        return

    hints = ["nothing was changed"]
    if any(loss.component for loss in undecided):
        hints.append(f"to choose one value for all hosts (null removes a flag), {EDIT}")
    checks = ",".join(sorted({loss.check for loss in undecided}))
    hints.append(f"to adopt the cluster without these settings, add --ignore-preflight-errors={checks}")
    raise Refused("\n".join(loss.message for loss in undecided), "; ".join(hints))


def _mentioned_settings(entry: Object) -> list[SettingKey]:
    """Return the key of each flag, variable and volume in a component's entry, and of its patch."""
    keys = [SettingKey("extraArgs", flag) for flag in entry.get("extraArgs", ())]
    keys += [SettingKey("extraEnvs", variable) for variable in entry.get("extraEnvs", ())]
    keys += [SettingKey("extraVolumes", volume["name"]) for volume in entry.get("extraVolumes", ())]
    if entry.get("patch"):
        keys.append(SettingKey("patch", name=""))
    return keys


async def _read_cluster() -> KubeadmState:
    """Read the cluster with kubectl, this host's PKI directory, and the certificates that the nodes serve."""
    config_maps = {item["metadata"]["name"]: item.get("data") or {} for item in await _kubectl_get("configmaps")}
    pods = await _kubectl_get("pods", "--selector=tier=control-plane")
    api_servers = [pod for pod in pods if pod["metadata"]["labels"].get("component") == "kube-apiserver"]
    workloads_and_services = await _kubectl_get("daemonsets,deployments,services")
    addons = kubeadm_addons(workloads_and_services)
    pki_files = set(map(str, paths.PKI.rglob("*")))

    addon_objects = []
    for item in workloads_and_services:
        name = item["metadata"]["name"]
        if f"{item['kind']}/{name}" in (*addons, "Service/kube-dns"):
            addon_objects.append({"kind": item["kind"], "metadata": {"name": name}, "spec": item["spec"]})
    for role in await _kubectl_get("clusterroles", "--field-selector=metadata.name=system:coredns"):
        name = role["metadata"]["name"]
        addon_objects.append({"kind": role["kind"], "metadata": {"name": name}, "rules": role.get("rules") or []})

    state = KubeadmState(
        maps=config_maps,
        nodes=await _kubectl_get("nodes"),
        api_servers=api_servers,
        files=pki_files,
        addons=addons,
        pods=pods,
        addon_objects=addon_objects,
    )
    return replace(state, served=await served_names(state.control_planes))


async def served_names(hosts: Mapping[str, str]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return (host, name of a certificate) → the SANs in that certificate, for `hosts` (name → address).

    A certificate that cannot be fetched has none here, and is left to its host's preflight checks.
    """

    def fetch_sans(host: str, certificate_name: str) -> tuple[str, ...]:
        is_etcd = certificate_name.startswith("etcd/")
        client_certificate = ETCD_CLIENT if is_etcd else None
        ca_file = CA_FILES["etcd" if is_etcd else "kubernetes"]
        pem = tls.served_certificate(hosts[host], SERVED_AT[certificate_name], client_certificate)
        try:
            return issued_names(pem or b"", ca_file.read_bytes()) or ()
        except OSError:
            return ()

    keys = list(itertools.product(hosts, SERVED_AT))
    sans = await asyncio.gather(*(asyncio.to_thread(fetch_sans, host, name) for host, name in keys))
    return dict(zip(keys, sans, strict=True))


async def _kubectl_get(*arguments: str) -> list[Object]:
    config = f"--kubeconfig={paths.KUBERNETES / 'admin.conf'}"
    try:
        result = await run("kubectl", config, "get", *arguments, "--namespace=kube-system", "--output=json")
    except CommandFailed as error:
        hint = "run the command on a control-plane host of a working kubeadm cluster, with kubectl installed"
        raise Refused(f"cannot read the cluster: {error.message}", hint) from error
    return list(json.loads(result.stdout)["items"])
