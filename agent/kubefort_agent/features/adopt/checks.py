"""Compare what is in force on a kubeadm host with what Kubefort would set up, and report what would be lost."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any

from kubefort import findings
from kubefort.kubeadm.adopted import flags_in, other_server
from kubefort.kubeadm.certificates import CA_FILES, ETCD_CLIENT, SERVED_AT, certificates
from kubefort.kubeadm.kubelet import keeps_swap
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import flag_values
from kubefort.system import tls
from kubefort.system.paths import KUBERNETES, MANIFESTS

from kubefort_agent.core.components import kernel_settings, kubelet
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.runtime import cgroup_driver
from kubefort_agent.core.resources.containerd_merge import RUNTIMES
from kubefort_agent.core.resources.starts import started_with
from kubefort_agent.features.adopt import running_kubelet
from kubefort_agent.features.adopt.running_kubelet import EXTRA, RunningKubeletUnit
from kubefort_agent.system import Host, facts, kernel, processes, swap, unit_files
from kubefort_agent.system.kubelet import manifests
from kubefort_agent.system.overrides import kubelet_files, kubelet_process
from kubefort_agent.system.runtimes import containerd_config

Checker = Callable[[Host, NodeSpec], Awaitable[Iterable[Check]]]

START_TOLERANCE_S = 1.0
_OWN_DROP_IN = kubelet.KUBEADM_DROP_IN.with_name("20-local.conf")
_COMPARED_ELSEWHERE = ("Environment", "EnvironmentFile", "ExecStart", "Description", "Documentation", "WantedBy")
_PACKAGED = {
    # The other settings in the units of the Kubernetes packages. Kubefort's unit has its own, or needs none.
    *((key, each) for key in ("After", "Wants") for each in ("network-online.target", "containerd.service")),
    *(("RestartSec", "10"), ("StartLimitInterval", "0"), ("CPUAccounting", "true"), ("MemoryAccounting", "true")),
}


def _before_adoption(checker: Checker) -> Checker:
    """Run the check only while the host still has kubeadm's setup."""

    @functools.wraps(checker)
    async def check(host: Host, spec: NodeSpec) -> Iterable[Check]:
        waits = spec.adopted and (spec.stage == "enrolled" or spec.paused_until > time.time())
        return await checker(host, spec) if waits and not started_with(host, kubelet.UNIT) else ()

    return check


async def duplicate_manifests(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no second file defines one of Kubefort's static pods."""
    return [
        findings.DUPLICATE_MANIFEST.check(duplicate, severity="error")
        for duplicate in manifests.duplicates(host.root, spec)
    ]


@_before_adoption
async def kubelet_unit(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the kubelet's unit loses no setting, and that no drop-in that stays overrides Kubefort's."""
    now = running_kubelet.present(host.root)
    then = running_kubelet.planned(host.root, spec)
    own = running_kubelet.planned(host.root, spec, drop_ins=False)
    return [Check("KubeletUnit", "error", *each) for each in (*_overrides(then, own), *_dropped(now, then))]


def _overrides(then: RunningKubeletUnit, own: RunningKubeletUnit) -> Iterator[tuple[str, str]]:
    start = [RunningKubeletUnit(each.lines, each.variables | {EXTRA: EXTRA}).command for each in (then, own)]
    if start[0] != start[1]:
        keys = ("ExecStart", "Environment", "EnvironmentFile")
        paths = ", ".join(dict.fromkeys(line.path for line in then.lines if line.path and line.key in keys))
        yield (
            f"a drop-in would override the kubelet's binary, configuration file or flags from Kubefort: see {paths}",
            f"remove ExecStart and other KUBELET_ variables there, put your flags in {EXTRA}, and restart the kubelet",
        )
    extra = flags_in(then.extra)
    ours = flags_in(start[1][1:-1])
    for flag in ("config", "kubeconfig"):
        if extra.get(flag, ours[flag]) != ours[flag]:
            yield (
                f"{EXTRA} sets --{flag}={extra[flag]}, so the kubelet would ignore Kubefort's {ours[flag]}",
                f"copy the file to {ours[flag]}, remove the flag, and restart the kubelet",
            )


def _dropped(now: RunningKubeletUnit, then: RunningKubeletUnit) -> Iterator[tuple[str, str]]:
    """Name settings and variables without their values, which can be passwords."""
    move = f"copy these settings to {_OWN_DROP_IN}, which stays"
    if now.command and os.path.basename(now.command[0]) != "kubelet":
        yield f"{kubelet.UNIT} starts {now.command[0]} (expected kubelet)", "start the kubelet directly in ExecStart"
    staying = _PACKAGED | {pair for line in then.lines for pair in _items(line)}
    lost: dict[str, dict[str, None]] = {}
    for each in now.lines:
        if each.key not in _COMPARED_ELSEWHERE and not staying >= set(_items(each)):
            lost.setdefault(each.path, {})[each.key] = None
    for path, keys in lost.items():
        yield f"{path} will be replaced, and the kubelet would lose {', '.join(keys)}", move
    flags = {name for line in now.lines if line.key == "ExecStart" for name in re.findall(r"\$\{?(\w+)", line.value)}
    names = (name for name in now.variables | then.variables if name not in flags and not name.endswith("_ARGS"))
    if changed := [name for name in names if now.variables.get(name) != then.variables.get(name)]:
        yield f"the kubelet's environment would change in {', '.join(changed)}", move


def _items(line: unit_files.Line) -> list[tuple[str, str]]:
    return [(line.key, each) for each in (line.value.split() if line.key in ("After", "Wants") else [line.value])]


@_before_adoption
async def not_in_force(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the processes run with what their files say. Otherwise adoption would apply or discard an edit."""
    config = containerd_config.current(host.root, "")
    pids = processes.masters("containerd", "", host.root)
    found = list(_edited(host, "containerd", pids, [document.path for document in config.documents]))
    return [*_kubelet_edits(host, spec), *found, *_manifest_edits(host, spec)]


def _kubelet_edits(host: Host, spec: NodeSpec) -> Iterator[Check]:
    pid, arguments = kubelet_process(host.root)
    if not pid:
        yield Check("NotInForce", "error", "the kubelet is not running", "systemctl start kubelet")
        return
    running = flags_in(arguments)
    command = running_kubelet.present(host.root).command
    written = flags_in(command[1:]) if command and os.path.basename(command[0]) == "kubelet" else running
    names = (name for name in running | written if "%" not in str(written.get(name)))  # systemd expands specifiers
    extra = flags_in(running_kubelet.planned(host.root, spec).extra)
    if changed := [name for name in names if running.get(name) != written.get(name)]:
        message = f"the running kubelet and its unit's files differ in --{', --'.join(changed)}"
        hint = "undo the edit, or run `systemctl daemon-reload && systemctl restart kubelet`; pods keep running"
        yield Check("NotInForce", "error", message, hint)
    elif unused := [
        name
        for name, value in extra.items()
        if "%" not in str(value) and not set(flag_values(value)) <= set(flag_values(running.get(name)))
    ]:
        message = f"the kubelet runs without --{', --'.join(unused)} of {EXTRA}, but Kubefort's unit would use that"
        yield Check("NotInForce", "error", message, "remove these flags from /etc/default/kubelet or the drop-in")
    yield from _edited(host, "kubelet", [pid], filter(None, kubelet_files(host.root, arguments)))


def _edited(host: Host, name: str, pids: list[int], paths: Iterable[str]) -> Iterator[Check]:
    """Judge by the time alone: neither process tells what its files said when it read them."""
    hint = (
        f"review the file and run `systemctl restart {name}`, even if the file was only touched or the edit was "
        "undone; pods keep running"
    )
    for path in paths if pids else ():
        with contextlib.suppress(OSError):
            age = min(processes.age(pid, host.root) for pid in pids)
            if 0 <= time.time() - host.path(path).stat().st_mtime < age - START_TOLERANCE_S:
                message = f"{path} was modified after {name} started, so {name} may run with other settings"
                yield Check("NotInForce", "error", message, hint)


def _manifest_edits(host: Host, spec: NodeSpec) -> Iterator[Check]:
    hint = "run `journalctl -u kubelet` to see why, and correct or restore the manifest"
    for name in filter(CONTROL_PLANE_COMPONENTS.__contains__, manifests.own_pods(spec)):
        path = MANIFESTS / f"{name}.yaml"
        running = []
        for pid in processes.masters(name, "", host.root):
            with contextlib.suppress(OSError):
                running.append(flags_in(processes.command_line(pid, host.root)[1:]))
        written = manifests.arguments(host.root, name)
        if written is None:
            yield Check("NotInForce", "error", f"{path} is missing or does not define the pod {name}", hint)
        elif not running:
            yield Check("NotInForce", "warning", f"{name} is not running, so it was not compared with {path}", hint)
        elif changed := min((_differing(each, flags_in(written)) for each in running), key=len):
            yield Check(
                "NotInForce", "error", f"the running {name} and {path} differ in --{', --'.join(changed)}", hint
            )


def _differing(running: dict[str, Any], written: dict[str, Any]) -> list[str]:
    names = (name for name in running | written if "$" not in str(written.get(name)))  # the kubelet expands $(NAME)
    return [name for name in names if running.get(name) != written.get(name)]


@_before_adoption
async def kubelet_server(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that a worker's kubelet keeps its way to the API. That of a control-plane host gets the local server."""
    flags = flags_in(kubelet_process(host.root)[1])
    path = (f"{KUBERNETES}/kubelet.conf", *flag_values(flags.get("kubeconfig")))[-1]
    if spec.is_control_plane:
        return []
    wanted = kubelet.api_server(Context(spec, facts.HostFacts()))
    if other := other_server(unit_files.read(host.root, path), wanted):
        hint = "use the same address as controlPlaneEndpoint in the kubeadm-config ConfigMap and in that file"
        return [Check("KubeletServer", "error", f"{path} has {other}, but the kubelet would use only {wanted}", hint)]
    return []


@_before_adoption
async def served_certificates(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that new certificates of the API server and etcd would have the same CA, and every name that they have."""
    found = []
    for wanted in certificates(spec.cluster, spec.node, spec.peers):
        if wanted.name not in SERVED_AT or not (pem := unit_files.read(host.root, wanted.path or "")):
            continue
        ca = unit_files.read(host.root, CA_FILES[wanted.ca])
        port = SERVED_AT[wanted.name]
        client = host.path(ETCD_CLIENT) if wanted.ca == "etcd" else None
        served = await asyncio.to_thread(tls.served_certificate, spec.node.address, port, client)
        on_disk = await host.pki.issued_names(pem, ca)
        if on_disk is None:
            message = f"{wanted.path} is not signed by {CA_FILES[wanted.ca]}, so it would be replaced"
            hint = "use one from that CA; the API server can serve yours in addition, with --tls-sni-cert-key"
            found.append(Check("ServedCertificate", "error", message, hint))
        names = {*(on_disk or ()), *(await host.pki.issued_names((served or b"").decode(), ca) or ())}
        if lost := sorted(names - {each.lower() for each in (*wanted.dns_names, *wanted.ip_addresses)}):
            hint = f"add them to {'etcdCertSans' if client else 'certSans'} in the file for `kfctl adopt --config`"
            message = f"the certificate {wanted.name} would lose the names {', '.join(lost)}"
            found.append(Check("ServedCertificate", "error", message, hint))
    return found


@_before_adoption
async def host_settings(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that swap, the kernel parameters and containerd's cgroup driver would stay as they are."""
    found = []
    if not keeps_swap(spec.cluster) and (areas := swap.areas(host.root)):
        message = f"swap is active on {', '.join(areas)}, and would be turned off"
        hint = "to keep it, set failSwapOn: false in the kubelet's configuration, and restart the kubelet"
        found.append(Check("HostSetting-swap", "error", message, hint))
    for each in kernel_settings.sysctls(spec):
        if (value := kernel.read_sysctl(each.name, host.root)) not in (None, each.value):
            message = f"{each.name} is {value}, and would be set to {each.value}"
            found.append(Check(f"HostSetting-{each.name}", "error", message, f"sysctl -w {each.name}={each.value}"))
    known = await facts.gather(host.root)
    config = containerd_config.current(host.root, known.containerd_version)
    wanted = cgroup_driver(Context(spec, known))
    runtime = (*RUNTIMES, str(config.value(("containerd", "default_runtime_name")) or "runc"))
    systemd = config.value((*runtime, "options", "SystemdCgroup"))
    uses_runc = "runc" in str(config.value((*runtime, "runtime_type")) or "runc")
    # Without the option, containerd 2 chooses the driver itself.
    if uses_runc and (systemd is not None or config.release < (2, 0)) and bool(systemd) != (wanted == "systemd"):
        message = f"containerd would switch to the kubelet's cgroup driver {wanted}, which can break running pods"
        hint = "drain the node, and make containerd's SystemdCgroup and the kubelet's cgroupDriver agree"
        found.append(Check("HostSetting-SystemdCgroup", "error", message, hint))
    return found


CHECKS = {
    "DuplicateManifest": duplicate_manifests,
    "KubeletUnit": kubelet_unit,
    "NotInForce": not_in_force,
    "KubeletServer": kubelet_server,
    "ServedCertificate": served_certificates,
    "HostSetting": host_settings,
}
