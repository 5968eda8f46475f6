"""Check that the host or the bundle provides each part of the container runtime, in a version that works."""

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.releases.runtimes import TITLES, Part, artifacts_of, numbers, unmet_requirement, version_of
from kubefort.model.versions import parse
from kubefort.system import file_status, files
from kubefort.system.process import CommandFailed, run

from kubefort_agent.core.components.bundled_runtime import BLOCKER_HINT, from_bundle, lacking, planned_facts
from kubefort_agent.features.preflight import apparmor_signals
from kubefort_agent.system import Host, facts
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
ACCEPTS_SIGNALS_FROM_RUNC = (1, 7, 16)
"""The default profile of an older containerd denies signals from a runc that has a profile of its own (runc#4281)."""
_LOADED_PROFILES = "/sys/kernel/security/apparmor/profiles"


async def available(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd and runc are installed or in the bundle."""
    installed = installations.installed(host.root)
    if spec.cluster.container_runtime.source == "bundle" and not artifacts_of("containerd", spec.artifacts):
        message = f"containerRuntime.source is bundle, but bundle {spec.cluster.kubernetes_version} has no containerd"
        return [Check("ContainerRuntime", "error", message, _NEW_BUNDLE)]
    missing = lacking(spec, installed)
    if "containerd" in missing:
        return [_missing_part_error("ContainerRuntime", "containerd", host, spec)]
    checks = []
    is_from_bundle = "containerd" in from_bundle(spec, installed)
    if is_from_bundle and installed.blocker:
        checks.append(Check("ContainerRuntime", "error", installed.blocker, BLOCKER_HINT))
    absent = await _absent_containerd_files(host)
    if not is_from_bundle and absent:
        message = f"the host's containerd is incomplete: {', '.join(absent)} not found"
        checks.append(Check("ContainerRuntime", "error", message, f"reinstall containerd, or {_USE_BUNDLE}"))
    if "runc" in missing:
        # crun can stand in for runc, unless the host has been using the runc of an earlier bundle.
        uses_crun = "runc" not in installed.bundled and installations.own_binary("crun")
        if not uses_crun:
            checks.append(_missing_part_error("ContainerRuntime", "runc", host, spec))
    return checks


async def _absent_containerd_files(host: Host) -> list[str]:
    """Return the binaries and the unit of containerd that the host does not have."""
    absent = [name for name in ("containerd", "ctr") if installations.own_binary(name) is None]
    if not (await host.systemd.show(UNIT)).exists:
        absent.append(UNIT)
    return absent


async def network_plugins(host: Host, spec: NodeSpec) -> list[Check]:
    """Check for the CNI plugins, if the routed pod network needs them or the host has those of an earlier bundle."""
    installed = installations.installed(host.root)
    needed = spec.cluster.pod_network == "routed" or "cni" in installed.bundled
    return [_missing_part_error("CNI", "cni", host, spec)] if needed and "cni" in lacking(spec, installed) else []


def _missing_part_error(check_name: str, part: Part, host: Host, spec: NodeSpec) -> Check:
    package, by_family = _PACKAGES[part]
    if artifacts_of(part, spec.artifacts):
        reason = "containerRuntime.source is host"
        alternative = "set containerRuntime.source to auto in cluster.yaml"
    else:
        reason = f"bundle {spec.cluster.kubernetes_version} has none"
        alternative = _NEW_BUNDLE
    message = f"the host has no {TITLES[part]} of its own, and {reason}"
    return Check(check_name, "error", message, f"{install_command(host, package, **by_family)}   # or {alternative}")


async def containerd_version(host: Host, spec: NodeSpec) -> list[Check]:
    """Check the containerd that will run. Before an upgrade, the spec has the target version and its bundle."""
    host_facts = planned_facts(spec, await facts.gather(host.root))
    kubernetes = parse(spec.cluster.kubernetes_version)
    required = unmet_requirement(kubernetes, host_facts.containerd_version)
    if not required:
        return []
    bundled_version = version_of("containerd", spec.artifacts)
    if "containerd" in from_bundle(spec, host_facts.runtime):
        owner = "bundle"
        hint = f"use a bundle with containerd {required}"
    else:
        owner = "host"
        hint = f"install containerd {required}"
        if bundled_version and not unmet_requirement(kubernetes, bundled_version):
            hint += f", or {_USE_BUNDLE}"
    message = (
        f"the {owner} has containerd {host_facts.containerd_version} (Kubernetes {kubernetes} requires {required})"
    )
    return [Check("ContainerdVersion", "error", message, hint)]


async def apparmor(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd can load its AppArmor profile, and that the profile suits the kernel."""
    if not apparmor_signals.is_enabled(host):
        return []
    if file_status.exists(host.path(apparmor_signals.PARSER)):
        return await apparmor_signals.signals(host, spec) + await _check_confined_runc(host, spec)
    hint = install_command(host, "apparmor", suse="apparmor-parser")
    message = "AppArmor is enabled, but apparmor_parser is not installed"
    version = numbers(planned_facts(spec, await facts.gather(host.root)).containerd_version)
    # Before the download, it is unknown whether the bundle's containerd replaces the host's.
    is_bundle_known = bool(spec.artifacts)
    if is_bundle_known and version and version < TOLERATES_MISSING_PARSER:
        return [Check("AppArmor", "error", f"{message}; this containerd cannot start containers without it", hint)]
    return [Check("AppArmor", "warning", f"{message}; pods will run without an AppArmor profile", hint)]


async def _check_confined_runc(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if AppArmor will keep runc from stopping pods. That is no error: containerd may be patched."""
    # Each line has the form "NAME (MODE)". In a container, even root may be unable to read them.
    profiles = files.text_or_empty(host.path(_LOADED_PROFILES)).splitlines()
    has_runc_profile = any(profile.startswith("runc (") for profile in profiles)
    if not has_runc_profile or spec.cluster.container_runtime.source == "bundle":
        return []
    host_facts = planned_facts(spec, await facts.gather(host.root))
    version = numbers(host_facts.containerd_version)
    if "containerd" in from_bundle(spec, host_facts.runtime) or not version or version >= ACCEPTS_SIGNALS_FROM_RUNC:
        return []
    fixed_version = ".".join(map(str, ACCEPTS_SIGNALS_FROM_RUNC))
    message = (
        f"the AppArmor profile runc is loaded, and the host has containerd {host_facts.containerd_version}; unless the "
        "distribution has patched it, no pod can be stopped (https://github.com/opencontainers/runc/issues/4281)"
    )
    return [Check("AppArmor", "warning", message, f"update containerd to {fixed_version} or later, or {_USE_BUNDLE}")]


async def selinux(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that Kubefort can label its files, and that the policy covers containers, if SELinux is enabled."""
    enforce = host.path("/sys/fs/selinux/enforce")
    if not file_status.exists(enforce):
        return []
    try:
        label = (await run("matchpathcon", "-n", "-m", "file", "/usr/bin/containerd")).stdout
    except CommandFailed as error:
        hint = install_command(host, "libselinux-utils", debian="selinux-utils", suse="selinux-tools")
        return [Check("SELinux", "error", f"SELinux is enabled, but labels cannot be looked up: {error.message}", hint)]
    # A policy for containers gives containerd an executable type, such as container_runtime_exec_t.
    if "_exec_t" in label:
        return []
    message = "SELinux is enabled, but its policy has no rules for containerd and containers"
    hint = install_command(host, "container-selinux", debian="selinux-policy-default")
    is_enforcing = enforce.read_text().startswith("1")
    return [Check("SELinux", "error" if is_enforcing else "warning", message, hint)]


CHECKS = {
    "ContainerRuntime": available,
    "ContainerdVersion": containerd_version,
    "CNI": network_plugins,
    "AppArmor": apparmor,
    "SELinux": selinux,
}
