"""The steps of `kfctl adopt`. The command is safe to re-run."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click
import msgspec
import yaml
from kubefort.config import kubectl_yaml, loader, power, validation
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
from kubefort.model.settings.host_files import with_stored_bmcs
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
from kfctl.actions.adoption.adopt_pods import EDITS_CHECK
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
    """The flags of `kfctl adopt`."""

    operator_config: Path
    cluster_file: Path | None
    bundles: tuple[Path, ...]
    ignored: tuple[str, ...]
    proceed: bool


async def adopt(options: AdoptOptions, timeout: float, dry_run: bool, output: Output) -> None:
    """Read the cluster, set up a coordinator here, and follow the operation."""
    this_host.require_root("adopt")
    disks.require_data()
    bundles.require_for_this_host(options.bundles)
    found = await _read_cluster()
    host = this_host.hostname()
    document = cluster_file(found)
    text = kubectl_yaml.dump(document, sort_keys=False)
    if dry_run and options.cluster_file is None:
        lost = [*losses(found), *unseen_losses(found, left_to_owner(document.get("dns"), document.get("kubeProxy")))]
        warnings = [*loader.problems(text, "cluster.yaml")[1], *(loss.message for loss in lost)]
        for warning in warnings:
            click.echo(f"warning: {warning}", err=True)
        print_result(output, text, "dry-run", clusterFile=text)
        return
    file = _settings(text, options.cluster_file)
    for problem in validation.validate(file.cluster(), file.hosts):
        click.echo(f"warning: {problem}", err=True)
    bundles.require_signed(options.bundles, file.trusted_keys)
    left = left_to_owner(file.dns, file.kube_proxy)
    require_decisions([*losses(found), *unseen_losses(found, left)], yaml.safe_load(text), file, options.ignored)
    address = next((each.address for each in file.hosts if (each.name, each.role) == (host, CONTROL_PLANE)), "")
    if not address:
        raise Refused(
            f"no control-plane node has this host's name, {host}",
            "run the command on a control-plane host whose hostname, or kubelet's --hostname-override, names its node",
        )
    bmc_files = power.read(file.hosts, options.cluster_file.parent) if options.cluster_file else {}
    if dry_run:
        print_result(output, f"{options.cluster_file} matches this cluster", "dry-run", clusterFile=text)
        return
    restarts = False
    if options.proceed and output == "text" and sys.stdin.isatty():
        file = _ask_for_coordinators(file)
        restarts = _ask_for_restart(found)
    arguments = AdoptArguments(file.cluster(), host, file.hosts, options.ignored, found.kubelet, options.proceed)
    tags = tuple(image for image in images(found) if image[0] not in left)
    arguments = msgspec.structs.replace(
        arguments, images=tags, addons=tuple(found.addon_objects), mirrored=mirrored(found)
    )
    report = reporter(output)
    try:
        with this_host.exclusive_lock("adopt", "wait for it to finish, or run `kfctl operation watch`"):
            report.note(f"setting up the coordinator on {host} at {address}")
            async with Client(await coordinator_setup.coordinator(address, options.operator_config)) as client:
                for directory in options.bundles:
                    version = await bundles.add(client, directory, file.trusted_keys)
                    report.note(f"added the bundle for Kubernetes {version}")
                hosts = with_stored_bmcs(file.hosts, await client.store_files(bmc_files))
                operation = await client.start("adopt", msgspec.structs.replace(arguments, hosts=hosts))
                for warning in operation.warnings:
                    report.note(f"warning: {warning}")
                await join_first(client, host, address, options.ignored, report)
                enrolled = {each.name for each in (await client.overview(BRIEF_HOSTS)).hosts}
                await _invite(client, address, [each for each in file.hosts if each.name not in enrolled], report)
                raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
                await _retire_founders(client, found, report, timeout, restarts=restarts)
        done = "The cluster is adopted. Do not run kubeadm on its hosts any more. To check it, run: kfctl status"
        report.result(done if options.proceed else PLANNED, status="adopted" if options.proceed else "planned")
    finally:
        report.close()


def _about_founders(found: KubeadmState) -> str:
    """Say why etcd needs a restart, and what that costs. An API server uses only the member on its own host."""
    hosts = ", ".join(found.founders)
    has_quorum = len(found.pods_of("etcd")) >= 3
    cost = f"API requests that your load balancer sends to {hosts}" if has_quorum else "all API requests"
    return f"etcd on {hosts} founds an empty cluster if its data vanishes, until a restart that interrupts {cost}"


def _ask_for_restart(found: KubeadmState) -> bool:
    if not found.founders:
        return False
    return click.confirm(f"{_about_founders(found)}. Restart it at the end?", default=True, err=True)


async def _retire_founders(
    client: Client, found: KubeadmState, report: Reporter, timeout: float, *, restarts: bool
) -> None:
    """Restart the members that can found a cluster if the operator has agreed to that, and otherwise say why not."""
    if restarts:
        report.note("the cluster is adopted; restarting etcd")
        operation = await client.start("restart", RestartArguments(component="etcd", hosts=found.founders))
        raise_unless_succeeded(await follow(lambda: client.states(operation.id), report, timeout))
    elif found.founders:
        command = " --host ".join(("kfctl restart etcd", *found.founders))
        report.note(f"warning: {_about_founders(found)}; after the adoption, run `{command}` when that is acceptable")


def _ask_for_coordinators(file: ClusterFile) -> ClusterFile:
    """Return the file with the operator's choice between one coordinator and several, unless it has one already."""
    planes = [host.name for host in file.hosts if host.role == CONTROL_PLANE]
    if file.store != "auto" or not file.cluster().may_replicate or len(planes) < coordinators.MIN_CONTROL_PLANES:
        return file
    click.echo(f"{coordinators.notice(planes)}. With one coordinator, kfctl stops if this host is lost.", err=True)
    several = click.confirm("Run a coordinator on every control-plane host?", default=True, err=True)
    return file if several else msgspec.structs.replace(file, store="sqlite")


async def _invite(client: Client, address: str, others: Sequence[HostEntry], report: Reporter) -> None:
    """Open the coordinator's ports, and print a join command for each node. No other token admits a Node's name."""
    if others:
        await coordinator_setup.open_ports(address)
        report.note("the adoption also needs these hosts; on each one, run its own command:")
        for each in others:
            report.note(f"{each.name}: {await join_command(client, each.role, host=each.name)}")


def _settings(text: str, own: Path | None) -> ClusterFile:
    """Return the discovered configuration, or the operator's file if it describes the same cluster."""
    found, errors, _ = loader.problems(text, "cluster.yaml")
    if found is not None and (fixed_errors := _fixed_errors(found)):
        raise Refused("\n".join(fixed_errors), "nothing was changed; change these settings with kubeadm first")
    if found is None or (errors and own is None):
        raise InvalidInput("\n".join(errors), EDIT)
    file = loader.load(own)[0] if own else found
    if file.kubernetes_version and newest_patch(file.kubernetes_version, [found.kubernetes_version]):
        file = msgspec.structs.replace(file, kubernetes_version=found.kubernetes_version)
    free = MAY_DIFFER | {name for name, value in _LEFT_TO_OWNER if getattr(file, name) == value}
    fixed = [field for field in msgspec.structs.fields(file) if field.name not in free]
    if other := [each.encode_name for each in fixed if getattr(file, each.name) != getattr(found, each.name)]:
        hint = f"{EDIT}; change other settings with `kfctl apply` after the adoption"
        raise InvalidInput(f"{own}: {', '.join(other)} must match the running cluster", hint)
    if any(each.run_mode != "static-pod" for each in file.components.values()):
        raise InvalidInput(f"{own}: cannot change runMode during adoption", "change it with `kfctl apply` afterwards")
    return file


def _fixed_errors(found: ClusterFile) -> list[str]:
    """Return the errors that editing cluster.yaml cannot fix, because the file must match the cluster."""
    free = tuple(field.encode_name for field in msgspec.structs.fields(found) if field.name in MAY_DIFFER)
    errors = (each for each in validation.validate(found.cluster(), found.hosts) if each.severity == "error")
    return [str(error) for error in errors if not error.path.startswith(free)]


def require_decisions(lost: Sequence[LostSetting], found: Object, file: ClusterFile, ignored: Sequence[str]) -> None:
    """Raise Refused if the cluster has a setting that `file` does not mention, unless its check is ignored.

    `found` is the discovered cluster.yaml.
    """
    omitted = [
        LostSetting(EDITS_CHECK, f"{name}: {field} {key}".rstrip() + " is missing from the file", name, field, key)
        for name in CONTROL_PLANE_COMPONENTS
        for field, key in _mentioned(found.get("components", {}).get(name, {}))
    ]
    names = {name.lower() for name in ignored}
    decided = msgspec.to_builtins(file.components)
    undecided = [
        loss
        for loss in (*lost, *omitted)
        if not names & {"all", loss.check.lower()}
        and (loss.field, loss.key) not in _mentioned(decided.get(loss.component, {}))
    ]
    if undecided:
        checks = ",".join(sorted({loss.check for loss in undecided}))
        keep = f"to choose one value for all hosts (null removes a flag), {EDIT}; "
        raise Refused(
            "\n".join(loss.message for loss in undecided),
            f"nothing was changed; {keep if any(loss.component for loss in undecided) else ''}"
            f"to adopt the cluster without these settings, add --ignore-preflight-errors={checks}",
        )


def _mentioned(settings: Object) -> list[tuple[str, str]]:
    """Return (field, name) for each flag, variable and volume in a component's entry, and for its patch."""
    return [
        *((field, name) for field in ("extraArgs", "extraEnvs") for name in settings.get(field, ())),
        *(("extraVolumes", each["name"]) for each in settings.get("extraVolumes", ())),
        *((("patch", ""),) if settings.get("patch") else ()),
    ]


async def _read_cluster() -> KubeadmState:
    maps = {each["metadata"]["name"]: each.get("data") or {} for each in await _list("configmaps")}
    pods = await _list("pods", "--selector=tier=control-plane")
    servers = [pod for pod in pods if pod["metadata"]["labels"].get("component") == "kube-apiserver"]
    others = await _list("daemonsets,deployments,services")
    addons = kubeadm_addons(others)
    files = set(map(str, paths.PKI.rglob("*")))
    objects = [
        {"kind": each["kind"], "metadata": {"name": each["metadata"]["name"]}, "spec": each["spec"]}
        for each in others
        if f"{each['kind']}/{each['metadata']['name']}" in (*addons, "Service/kube-dns")
    ]
    objects += [
        {"kind": each["kind"], "metadata": {"name": each["metadata"]["name"]}, "rules": each.get("rules") or []}
        for each in await _list("clusterroles", "--field-selector=metadata.name=system:coredns")
    ]
    found = KubeadmState(maps, await _list("nodes"), servers, files, addons, pods, objects)
    return replace(found, served=await served_names(found.control_planes))


async def served_names(hosts: Mapping[str, str]) -> dict[tuple[str, str], tuple[str, ...]]:
    """Return KubeadmState.served. A certificate that cannot be fetched is left to its host's preflight checks."""

    def fetch(host: str, name: str) -> tuple[str, ...]:
        is_etcd = name.startswith("etcd/")
        pem = tls.served_certificate(hosts[host], SERVED_AT[name], ETCD_CLIENT if is_etcd else None)
        with contextlib.suppress(OSError):
            return issued_names(pem or b"", CA_FILES["etcd" if is_etcd else "kubernetes"].read_bytes()) or ()
        return ()

    keys = [(host, name) for host in hosts for name in SERVED_AT]
    return dict(zip(keys, await asyncio.gather(*(asyncio.to_thread(fetch, *key) for key in keys)), strict=True))


async def _list(*what: str) -> list[Object]:
    config = f"--kubeconfig={paths.KUBERNETES / 'admin.conf'}"
    try:
        result = await run("kubectl", config, "get", *what, "--namespace=kube-system", "--output=json")
    except CommandFailed as error:
        hint = "run the command on a control-plane host of a working kubeadm cluster, with kubectl installed"
        raise Refused(f"cannot read the cluster: {error.message}", hint) from error
    return list(json.loads(result.stdout)["items"])
