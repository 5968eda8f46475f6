"""Check that the host or the bundle provides each part of the container runtime, in a version that works."""

from __future__ import annotations

from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.releases.runtimes import TITLES, Part, artifacts_of, numbers, unmet_requirement, version_of
from kubefort.model.versions import parse
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.components.bundled_runtime import BLOCKER_HINT, from_bundle, lacking, planned_facts
from kubefort_agent.system import Host, facts, kernel
from kubefort_agent.system.packages import install_command
from kubefort_agent.system.runtimes import installations
from kubefort_agent.system.runtimes.containerd_config import UNIT

_PACKAGES: dict[Part, tuple[str, dict[str, str]]] = {
    "containerd": ("containerd", {"el": "containerd.io"}),
    "runc": ("runc", {}),
    "cni": ("containernetworking-plugins", {"suse": "cni-plugins", "arch": "cni-plugins"}),
}
_USE_BUNDLE = "set containerRuntime.source to bundle in cluster.yaml"
_NEW_BUNDLE = "recreate the bundle with `kfctl bundle create`"

TOLERATES_MISSING_PARSER = (1, 6, 18)
"""Older containerd versions start no container if AppArmor is on and apparmor_parser is missing (containerd#7547)."""
STACKING = "kernel.apparmor_restrict_unprivileged_unconfined"
"""If 1, as on Ubuntu 26.04, an unconfined process without CAP_MAC_OVERRIDE can only add a profile to its label (Linux,
security/apparmor/domain.c). `runc exec` then gets PROFILE//&unconfined, which no signal rule of containerd's default
profile matches (containerd#12886)."""
OWN_PROFILE = "/etc/apparmor.d/cri-containerd.apparmor.d"
"""containerd does not replace a loaded profile of this name."""


async def available(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd and runc are installed or in the bundle."""
    installed = installations.installed(host.root)
    if spec.cluster.container_runtime.source == "bundle" and not artifacts_of("containerd", spec.artifacts):
        message = f"containerRuntime.source is bundle, but bundle {spec.cluster.kubernetes_version} has no containerd"
        return [Check("ContainerRuntime", "error", message, _NEW_BUNDLE)]
    missing = lacking(spec, installed)
    if "containerd" in missing:
        return [_missing("ContainerRuntime", "containerd", host, spec)]
    found = []
    if "containerd" in from_bundle(spec, installed) and installed.blocker:
        found.append(Check("ContainerRuntime", "error", installed.blocker, BLOCKER_HINT))
    present = {name: installations.own_binary(name) is not None for name in ("containerd", "ctr")}
    present[UNIT] = (await host.systemd.show(UNIT)).exists
    if "containerd" not in from_bundle(spec, installed) and not all(present.values()):
        message = f"the host's containerd is incomplete: {', '.join(n for n in present if not present[n])} not found"
        found.append(Check("ContainerRuntime", "error", message, f"reinstall containerd, or {_USE_BUNDLE}"))
    if "runc" in missing and ("runc" in installed.bundled or not installations.own_binary("crun")):
        found.append(_missing("ContainerRuntime", "runc", host, spec))
    return found


async def network_plugins(host: Host, spec: NodeSpec) -> list[Check]:
    """Check for the CNI plugins, if the routed pod network needs them or the host has those of an earlier bundle."""
    installed = installations.installed(host.root)
    needed = spec.cluster.pod_network == "routed" or "cni" in installed.bundled
    return [_missing("CNI", "cni", host, spec)] if needed and "cni" in lacking(spec, installed) else []


def _missing(check: str, part: Part, host: Host, spec: NodeSpec) -> Check:
    package, by_family = _PACKAGES[part]
    if artifacts_of(part, spec.artifacts):
        why = "containerRuntime.source is host"
        other = "set containerRuntime.source to auto in cluster.yaml"
    else:
        why = f"bundle {spec.cluster.kubernetes_version} has none"
        other = _NEW_BUNDLE
    message = f"the host has no {TITLES[part]} of its own, and {why}"
    return Check(check, "error", message, f"{install_command(host, package, **by_family)}   # or {other}")


async def containerd_version(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the containerd that will run. Before an upgrade, the spec has the target version and its bundle."""
    known = planned_facts(spec, await facts.gather(host.root))
    kubernetes = parse(spec.cluster.kubernetes_version)
    required = unmet_requirement(kubernetes, known.containerd_version)
    if not required:
        return []
    offered = version_of("containerd", spec.artifacts)
    if "containerd" in from_bundle(spec, known.runtime):
        owner = "bundle"
        hint = f"use a bundle with containerd {required}"
    else:
        owner = "host"
        hint = f"install containerd {required}"
        if offered and not unmet_requirement(kubernetes, offered):
            hint += f", or {_USE_BUNDLE}"
    message = f"the {owner} has containerd {known.containerd_version} (Kubernetes {kubernetes} requires {required})"
    return [Check("ContainerdVersion", "error", message, hint)]


async def apparmor(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd can load its AppArmor profile, and that the profile suits the kernel."""
    enabled = host.path("/sys/module/apparmor/parameters/enabled")
    if not enabled.exists() or not enabled.read_text().startswith("Y"):
        return []
    if host.path("/sbin/apparmor_parser").exists():
        return _denied_signals(host)
    hint = install_command(host, "apparmor", suse="apparmor-parser")
    message = "AppArmor is enabled, but apparmor_parser is not installed"
    version = numbers(planned_facts(spec, await facts.gather(host.root)).containerd_version)
    # Before the download, it is unknown whether the bundle's containerd replaces the host's.
    if spec.artifacts and version and version < TOLERATES_MISSING_PARSER:
        return [Check("AppArmor", "error", f"{message}; this containerd cannot start containers without it", hint)]
    return [Check("AppArmor", "warning", f"{message}; pods will run without an AppArmor profile", hint)]


def _denied_signals(host: Host) -> list[Check]:
    """Warn only: pods run, and most of them send no signal from an exec."""
    if _read(kernel.sysctl_path(STACKING, host.root)).strip() != "1" or "//&" in _read(host.path(OWN_PROFILE)):
        return []
    message = (
        f"{STACKING} is 1, so containerd's default AppArmor profile denies signals from `kubectl exec` and "
        "exec probes (https://github.com/containerd/containerd/issues/12886)"
    )
    hint = f"echo {STACKING}=0 >/etc/sysctl.d/99-containerd.conf && sysctl --system   # relaxes this for all users"
    return [Check("AppArmor", "warning", message, hint)]


def _read(path: Path) -> str:
    return path.read_text(errors="replace") if path.is_file() else ""


async def selinux(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that Kubefort can label its files, and that the policy covers containers, if SELinux is enabled."""
    enforce = host.path("/sys/fs/selinux/enforce")
    if not enforce.exists():
        return []
    try:
        label = (await run("matchpathcon", "-n", "-m", "file", "/usr/bin/containerd")).stdout
    except CommandFailed as error:
        hint = install_command(host, "libselinux-utils", debian="selinux-utils", suse="selinux-tools")
        return [Check("SELinux", "error", f"SELinux is enabled, but labels cannot be looked up: {error.message}", hint)]
    if "_exec_t" in label:
        return []
    message = "SELinux is enabled, but its policy has no rules for containerd and containers"
    hint = install_command(host, "container-selinux", debian="selinux-policy-default")
    return [Check("SELinux", "error" if enforce.read_text().startswith("1") else "warning", message, hint)]


CHECKS = {
    "ContainerRuntime": available,
    "ContainerdVersion": containerd_version,
    "CNI": network_plugins,
    "AppArmor": apparmor,
    "SELinux": selinux,
}
