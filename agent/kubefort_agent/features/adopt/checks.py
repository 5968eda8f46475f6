"""Compare what is in force on a kubeadm host with what Kubefort would set up, and report what would be lost."""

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
from kubefort.kubeadm.certificates import CA_FILES, ETCD_CLIENT, SERVED_AT, Certificate, certificates
from kubefort.kubeadm.kubelet import keeps_swap
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import flag_values
from kubefort.pki.ca import issued_names
from kubefort.system import file_status, files, tls
from kubefort.system.paths import COORDINATOR, DATABASE, FLEET_CA, IDENTITY, KUBERNETES, MANIFESTS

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
_SYSTEMD_SPECIFIER = "%"
_POD_VARIABLE = "$"
"""A flag's value with these is expanded before the process gets it: %H by systemd, and $(NAME) by the kubelet."""
_OWNERS_DROP_IN = kubelet.KUBEADM_DROP_IN.with_name("20-local.conf")
_COMPARED_ELSEWHERE = ("Environment", "EnvironmentFile", "ExecStart", "Description", "Documentation", "WantedBy")
_PACKAGED_SETTINGS = {
    ("After", "network-online.target"),
    ("After", "containerd.service"),
    ("Wants", "network-online.target"),
    ("Wants", "containerd.service"),
    ("RestartSec", "10"),
    ("StartLimitInterval", "0"),
    ("CPUAccounting", "true"),
    ("MemoryAccounting", "true"),
}
"""The other settings in the units of the Kubernetes packages. Kubefort's unit has its own, or needs none."""


def _before_adoption(checker: Checker) -> Checker:
    """Run the check only while the host still has kubeadm's setup."""

    @functools.wraps(checker)
    async def check(host: Host, spec: NodeSpec) -> Iterable[Check]:
        is_only_observed = spec.stage == "enrolled" or spec.paused_until > time.time()
        awaits_adoption = spec.adopted and is_only_observed
        if not awaits_adoption:
            return ()
        if started_with(host, kubelet.UNIT):  # the agent has already started the kubelet with Kubefort's unit
            return ()
        return await checker(host, spec)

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
    current = running_kubelet.present(host.root)
    planned = running_kubelet.planned(host.root, spec)
    planned_without_drop_ins = running_kubelet.planned(host.root, spec, drop_ins=False)
    return [*_check_overrides(planned, planned_without_drop_ins), *_check_lost_settings(current, planned)]


def _unit_error(message: str, hint: str) -> Check:
    return Check("KubeletUnit", "error", message, hint)


def _command_without_extra_args(unit: RunningKubeletUnit) -> list[str]:
    """Return the unit's command, with the name KUBELET_EXTRA_ARGS as one word in place of that variable's value."""
    return RunningKubeletUnit(unit.lines, unit.variables | {EXTRA: EXTRA}).command


def _check_overrides(planned: RunningKubeletUnit, without_drop_ins: RunningKubeletUnit) -> Iterator[Check]:
    """Yield an error for each way in which the owner's files would override Kubefort's kubelet command."""
    planned_command = _command_without_extra_args(planned)
    kubefort_command = _command_without_extra_args(without_drop_ins)
    if planned_command != kubefort_command:
        command_keys = ("ExecStart", "Environment", "EnvironmentFile")
        # The lines of Kubefort's own unit have no path.
        drop_ins = [line.path for line in planned.lines if line.path and line.key in command_keys]
        paths = ", ".join(dict.fromkeys(drop_ins))
        yield _unit_error(
            f"a drop-in would override the kubelet's binary, configuration file or flags from Kubefort: see {paths}",
            f"remove ExecStart and other KUBELET_ variables there, put your flags in {EXTRA}, and restart the kubelet",
        )
    extra_flags = flags_in(planned.extra)
    kubefort_flags = flags_in(kubefort_command[1:-1])  # without the binary and the word KUBELET_EXTRA_ARGS
    for flag in ("config", "kubeconfig"):
        kubefort_path = kubefort_flags[flag]
        if flag in extra_flags and extra_flags[flag] != kubefort_path:
            yield _unit_error(
                f"{EXTRA} sets --{flag}={extra_flags[flag]}, so the kubelet would ignore Kubefort's {kubefort_path}",
                f"copy the file to {kubefort_path}, remove the flag, and restart the kubelet",
            )


def _check_lost_settings(current: RunningKubeletUnit, planned: RunningKubeletUnit) -> Iterator[Check]:
    """Yield an error for what the unit has now and would lose. Values are left out, because they can be passwords."""
    if current.command and os.path.basename(current.command[0]) != "kubelet":
        yield _unit_error(
            f"{kubelet.UNIT} starts {current.command[0]} (expected kubelet)", "start the kubelet directly in ExecStart"
        )
    hint = f"copy these settings to {_OWNERS_DROP_IN}, which stays"
    for path, keys in _lost_keys_by_file(current, planned).items():
        yield _unit_error(f"{path} will be replaced, and the kubelet would lose {', '.join(keys)}", hint)
    if variables := _changed_variables(current, planned):
        yield _unit_error(f"the kubelet's environment would change in {', '.join(variables)}", hint)


def _lost_keys_by_file(current: RunningKubeletUnit, planned: RunningKubeletUnit) -> dict[str, list[str]]:
    """Return the path of each unit file → the keys of its settings that the planned unit does not have."""
    staying_settings = set(_PACKAGED_SETTINGS)
    for line in planned.lines:
        staying_settings |= _settings_in(line)
    keys_by_file: dict[str, list[str]] = {}
    for line in current.lines:
        if line.key in _COMPARED_ELSEWHERE or _settings_in(line) <= staying_settings:
            continue
        keys = keys_by_file.setdefault(line.path, [])
        if line.key not in keys:
            keys.append(line.key)
    return keys_by_file


def _changed_variables(current: RunningKubeletUnit, planned: RunningKubeletUnit) -> list[str]:
    """Return the environment variables whose values would change, except those that hold the kubelet's flags."""
    used_in_command: set[str] = set()
    for line in current.lines:
        if line.key == "ExecStart":
            used_in_command.update(re.findall(r"\$\{?(\w+)", line.value))
    changed = []
    for name in current.variables | planned.variables:
        holds_flags = name in used_in_command or name.endswith("_ARGS")
        if not holds_flags and current.variables.get(name) != planned.variables.get(name):
            changed.append(name)
    return changed


def _settings_in(line: unit_files.Line) -> set[tuple[str, str]]:
    """Return the (key, value) pairs of a line. After= and Wants= have one for each unit that they list."""
    if line.key in ("After", "Wants"):
        return {(line.key, unit) for unit in line.value.split()}
    return {(line.key, line.value)}


@_before_adoption
async def not_in_force(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the processes run with what their files say. Otherwise adoption would apply or discard an edit."""
    config = containerd_config.current(host.root, await host.containerd.version())
    containerd_pids = processes.masters("containerd", "", host.root)
    config_paths = [document.path for document in config.documents]
    containerd_checks = list(_check_modified_since_start(host, "containerd", containerd_pids, config_paths))
    return [*_check_kubelet_edits(host, spec), *containerd_checks, *_check_manifest_edits(host, spec)]


def _check_kubelet_edits(host: Host, spec: NodeSpec) -> Iterator[Check]:
    """Compare the running kubelet with the files of its unit and with its configuration files."""
    pid, arguments = kubelet_process(host.root)
    if not pid:
        yield Check("NotInForce", "error", "the kubelet is not running", "systemctl start kubelet")
        return
    running_flags = flags_in(arguments)
    unit_command = running_kubelet.present(host.root).command
    changed_flags = []
    # If the unit starts something else, such as a wrapper, `kubelet_unit` reports that.
    if unit_command and os.path.basename(unit_command[0]) == "kubelet":
        changed_flags = _differing_flags(running_flags, flags_in(unit_command[1:]), placeholder=_SYSTEMD_SPECIFIER)
    extra_flags = flags_in(running_kubelet.planned(host.root, spec).extra)
    if changed_flags:
        message = f"the running kubelet and its unit's files differ in --{', --'.join(changed_flags)}"
        hint = "undo the edit, or run `systemctl daemon-reload && systemctl restart kubelet`; pods keep running"
        yield Check("NotInForce", "error", message, hint)
    elif unused := _unused_flags(running_flags, extra_flags):
        message = f"the kubelet runs without --{', --'.join(unused)} of {EXTRA}, but Kubefort's unit would use that"
        yield Check("NotInForce", "error", message, "remove these flags from /etc/default/kubelet or the drop-in")
    config_paths = [path for path in kubelet_files(host.root, arguments) if path]
    yield from _check_modified_since_start(host, "kubelet", [pid], config_paths)


def _unused_flags(running: dict[str, Any], written: dict[str, Any]) -> list[str]:
    """Return the flags in the unit's files that have a value which the running process does not have."""
    names = []
    for name, value in written.items():
        if _SYSTEMD_SPECIFIER in str(value):
            continue
        if not set(flag_values(value)) <= set(flag_values(running.get(name))):
            names.append(name)
    return names


def _check_modified_since_start(host: Host, name: str, pids: list[int], paths: Iterable[str]) -> Iterator[Check]:
    """Yield an error for each file that was modified after the newest of the processes started.

    Only the times are compared, because neither kubelet nor containerd tells what its files said when it read them.
    """
    if not pids:
        return
    hint = (
        f"review the file and run `systemctl restart {name}`, even if the file was only touched or the edit was "
        "undone; pods keep running"
    )
    for path in paths:
        with contextlib.suppress(OSError):
            process_age = min(processes.age(pid, host.root) for pid in pids)
            file_age = time.time() - host.path(path).stat().st_mtime
            # A modification time in the future says nothing.
            if 0 <= file_age < process_age - START_TOLERANCE_S:
                message = f"{path} was modified after {name} started, so {name} may run with other settings"
                yield Check("NotInForce", "error", message, hint)


def _check_manifest_edits(host: Host, spec: NodeSpec) -> Iterator[Check]:
    """Compare the flags of each running control-plane component with those in its manifest."""
    hint = "run `journalctl -u kubelet` to see why, and correct or restore the manifest"
    for name in manifests.own_pods(spec):
        if name not in CONTROL_PLANE_COMPONENTS:
            continue
        path = MANIFESTS / f"{name}.yaml"
        flags_of_processes = _flags_of_processes(host, name)
        arguments = manifests.arguments(host.root, name)
        if arguments is None:
            yield Check("NotInForce", "error", f"{path} is missing or does not define the pod {name}", hint)
        elif not flags_of_processes:
            yield Check("NotInForce", "warning", f"{name} is not running, so it was not compared with {path}", hint)
        elif changed := _closest_difference(flags_of_processes, flags_in(arguments)):
            message = f"the running {name} and {path} differ in --{', --'.join(changed)}"
            yield Check("NotInForce", "error", message, hint)


def _flags_of_processes(host: Host, name: str) -> list[dict[str, Any]]:
    """Return the flags of each process that runs the binary `name`."""
    flags = []
    for pid in processes.masters(name, "", host.root):
        with contextlib.suppress(OSError):
            flags.append(flags_in(processes.command_line(pid, host.root)[1:]))
    return flags


def _closest_difference(flags_of_processes: list[dict[str, Any]], manifest_flags: dict[str, Any]) -> list[str]:
    """Return the differing flags of the process that matches the manifest best."""
    differences = [_differing_flags(flags, manifest_flags, placeholder=_POD_VARIABLE) for flags in flags_of_processes]
    return min(differences, key=len)


def _differing_flags(running: dict[str, Any], written: dict[str, Any], *, placeholder: str) -> list[str]:
    """Return the flags whose values differ. A written value that contains `placeholder` cannot be compared."""
    comparable = [name for name in running | written if placeholder not in str(written.get(name))]
    return [name for name in comparable if running.get(name) != written.get(name)]


@_before_adoption
async def kubelet_server(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that a worker's kubelet would keep its API server address. A control-plane host uses its own server."""
    if spec.is_control_plane:
        return []
    _, arguments = kubelet_process(host.root)
    kubeconfig_paths = flag_values(flags_in(arguments).get("kubeconfig"))
    # If a flag is repeated, the last value counts.
    path = kubeconfig_paths[-1] if kubeconfig_paths else f"{KUBERNETES}/kubelet.conf"
    wanted_server = kubelet.api_server(Context(spec, facts.HostFacts()))
    current_server = other_server(unit_files.read(host.root, path), wanted_server)
    if not current_server:
        return []
    message = f"{path} has {current_server}, but the kubelet would use only {wanted_server}"
    hint = "use the same address as controlPlaneEndpoint in the kubeadm-config ConfigMap and in that file"
    return [Check("KubeletServer", "error", message, hint)]


@_before_adoption
async def served_certificates(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that new certificates of the API server and etcd would have the same CA, and every name that they have."""
    checks = []
    for wanted in certificates(spec.cluster, spec.node, spec.peers):
        if wanted.name in SERVED_AT:
            checks += await _check_served_certificate(host, spec, wanted)
    return checks


async def _check_served_certificate(host: Host, spec: NodeSpec, wanted: Certificate) -> list[Check]:
    """Compare the certificate that Kubefort would issue with the one on disk and the one that is being served."""
    pem_on_disk = unit_files.read(host.root, wanted.path or "")
    if not pem_on_disk:
        return []
    ca = unit_files.read(host.root, CA_FILES[wanted.ca])
    is_etcd = wanted.ca == "etcd"
    client_certificate = host.path(ETCD_CLIENT) if is_etcd else None
    port = SERVED_AT[wanted.name]
    served_pem = await asyncio.to_thread(tls.served_certificate, spec.node.address, port, client_certificate)
    # The names are None for a certificate that the CA has not signed.
    names_on_disk = issued_names(pem_on_disk.encode(), ca.encode())
    served_names = issued_names(served_pem or b"", ca.encode())

    checks = []
    if names_on_disk is None:
        message = f"{wanted.path} is not signed by {CA_FILES[wanted.ca]}, so it would be replaced"
        hint = "use one from that CA; the API server can serve yours in addition, with --tls-sni-cert-key"
        checks.append(Check("ServedCertificate", "error", message, hint))
    current_names = set(names_on_disk or ()) | set(served_names or ())
    wanted_names = {name.lower() for name in (*wanted.dns_names, *wanted.ip_addresses)}
    if lost_names := sorted(current_names - wanted_names):
        message = f"the certificate {wanted.name} would lose the names {', '.join(lost_names)}"
        hint = f"add them to {'etcdCertSans' if is_etcd else 'certSans'} in the file for `kfctl adopt --config`"
        checks.append(Check("ServedCertificate", "error", message, hint))
    return checks


@_before_adoption
async def host_settings(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that swap, the kernel parameters and containerd's cgroup driver would stay as they are."""
    return [*_check_swap(host, spec), *_check_sysctls(host, spec), *await _check_cgroup_driver(host, spec)]


def _check_swap(host: Host, spec: NodeSpec) -> list[Check]:
    if keeps_swap(spec.cluster):
        return []
    areas = swap.areas(host.root)
    if not areas:
        return []
    message = f"swap is active on {', '.join(areas)}, and would be turned off"
    hint = "to keep it, set failSwapOn: false in the kubelet's configuration, and restart the kubelet"
    return [Check("HostSetting-swap", "error", message, hint)]


def _check_sysctls(host: Host, spec: NodeSpec) -> Iterator[Check]:
    for sysctl in kernel_settings.sysctls(spec):
        current = kernel.read_sysctl(sysctl.name, host.root)
        if current is not None and current != sysctl.value:
            message = f"{sysctl.name} is {current}, and would be set to {sysctl.value}"
            yield Check(f"HostSetting-{sysctl.name}", "error", message, f"sysctl -w {sysctl.name}={sysctl.value}")


async def _check_cgroup_driver(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd's default runtime, if it is runc, already has the kubelet's cgroup driver."""
    host_facts = await facts.gather(host.root)
    config = containerd_config.current(host.root, host_facts.containerd_version)
    kubelet_driver = cgroup_driver(Context(spec, host_facts))
    default_runtime = str(config.value(("containerd", "default_runtime_name")) or "runc")
    runtime_type = str(config.value((*RUNTIMES, default_runtime, "runtime_type")) or "runc")
    systemd_cgroup = config.value((*RUNTIMES, default_runtime, "options", "SystemdCgroup"))
    if "runc" not in runtime_type:
        return []
    if systemd_cgroup is None and config.release >= (2, 0):  # without the option, containerd 2 chooses the driver
        return []
    kubelet_uses_systemd = kubelet_driver == "systemd"
    if bool(systemd_cgroup) == kubelet_uses_systemd:
        return []
    message = f"containerd would switch to the kubelet's cgroup driver {kubelet_driver}, which can break running pods"
    hint = "drain the node, and make containerd's SystemdCgroup and the kubelet's cgroupDriver agree"
    return [Check("HostSetting-SystemdCgroup", "error", message, hint)]


@_before_adoption
async def former_coordinator(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the host has no other coordinator, as after a hand-back. It would never become a replica."""
    if not spec.is_control_plane or not file_status.exists(host.path(DATABASE)):
        return []
    trusted_cas = files.text_or_empty(host.path(IDENTITY / "ca.crt"))
    for ca_file in host.path(COORDINATOR).glob(f"{FLEET_CA}*.crt"):
        if ca_file.read_text().strip() in trusted_cas:
            return []
    message = f"{COORDINATOR} belongs to another coordinator than the one that adopts the cluster"
    hint = f"run `systemctl stop kubefort-coordinator`, and move {COORDINATOR} away; it has CA keys and snapshots"
    return [Check("FormerCoordinator", "error", message, hint)]


CHECKS = {
    "FormerCoordinator": former_coordinator,
    "DuplicateManifest": duplicate_manifests,
    "KubeletUnit": kubelet_unit,
    "NotInForce": not_in_force,
    "KubeletServer": kubelet_server,
    "ServedCertificate": served_certificates,
    "HostSetting": host_settings,
}
