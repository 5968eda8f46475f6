"""Check that containerd's AppArmor profile lets the processes of a pod signal each other (AppArmor)."""

import shutil
from pathlib import Path

from kubefort import findings
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.releases.runtimes import has_change
from kubefort.system import file_status, files
from msgspec.structs import replace

from kubefort_agent.core.components.bundled_runtime import planned_facts
from kubefort_agent.system import Host, facts, kernel
from kubefort_agent.system.runtimes import containerd_config

STACKING = "kernel.apparmor_restrict_unprivileged_unconfined"
"""If 1, as on Ubuntu 26.04, an unconfined process without CAP_MAC_OVERRIDE can only add a profile to its label (Linux,
security/apparmor/domain.c). A pod's processes then get PROFILE//&unconfined, which needs a signal rule of its own."""
HAS_STACKING_RULE = ("2.0.15", "2.3.8", "2.4.3")
"""The first releases of containerd whose default profile has that rule (containerd#14485)."""
PROFILE = "cri-containerd.apparmor.d"
"""containerd does not replace a loaded profile of this name, so a new one takes a reboot."""
OWN_PROFILE = f"/etc/apparmor.d/{PROFILE}"
LOADED = "/sys/kernel/security/apparmor/policy/profiles"
"""Has a directory NAME.NUMBER for each profile, which the kernel creates when the profile is loaded."""
PARSER = "/sbin/apparmor_parser"

_GOOD_PROFILE = "apparmor profile with the stacking rule"
_RELAX = f"echo {STACKING}=0 >/etc/sysctl.d/99-containerd.conf && sysctl --system   # relaxes this for all users"


def is_enabled(host: Host) -> bool:
    return files.text_or_empty(host.path("/sys/module/apparmor/parameters/enabled")).startswith("Y")


async def signals(host: Host, spec: NodeSpec) -> list[Check]:
    """Warn if AppArmor denies such signals, or will. That is no error: a distribution may have added the rule."""
    stacks_profiles = files.text_or_empty(kernel.sysctl_path(STACKING, host.root)).strip() == "1"
    if not stacks_profiles or not is_enabled(host) or not file_status.exists(host.path(PARSER)):
        return []
    # The owner's own profile has a rule for stacked labels.
    if "//&" in files.text_or_empty(host.path(OWN_PROFILE)):
        return []
    # Before the download, it is unknown which containerd the bundle has.
    if not spec.artifacts and spec.cluster.container_runtime.source == "bundle":
        return []
    version = planned_facts(spec, await facts.gather(host.root)).containerd_version
    if not version:
        return []

    if not has_change(version, HAS_STACKING_RULE):
        message = (
            f"{STACKING} is 1, so the AppArmor profile of containerd {version} denies signals between a pod's "
            "processes, which can hang PostgreSQL (https://github.com/containerd/containerd/issues/14485)"
        )
        hint = (
            f"use containerd {', '.join(HAS_STACKING_RULE)} or a later patch, such as the bundle's, and then reboot "
            f"the host to load its profile; or run: {_RELAX}"
        )
        return [replace(findings.APPARMOR.check(message), hint=hint)]
    if await _may_keep_older_profile(host):
        message = (
            f"{STACKING} is 1, and the loaded AppArmor profile is older than containerd {version}, so it may deny "
            "signals between a pod's processes until the host is rebooted"
        )
        hint = f"once the host runs containerd {version}, run `kfctl node reboot {spec.node.name}`"
        return [replace(findings.APPARMOR.check(message), hint=hint)]
    return []


async def _may_keep_older_profile(host: Host) -> bool:
    """Return whether the loaded profile can be from a containerd without the rule. Its text cannot be read."""
    directory = next(host.path(LOADED).glob(f"{PROFILE}.[0-9]*"), None)
    # A profile that had the rule still has it after the next upgrade of containerd.
    if directory is None or host.check_cache.get(_GOOD_PROFILE) == directory.name:
        return False
    binary = shutil.which(containerd_config.command(host.root).binary)
    if binary is None or not has_change(await host.containerd.version(), HAS_STACKING_RULE):
        return True
    # A package keeps the mtime of its build. The bundle's binary is there before the link to it changes.
    installed_at = max(Path(binary).lstat().st_ctime, Path(binary).stat().st_ctime)
    if directory.stat().st_mtime < installed_at:
        return True
    host.check_cache[_GOOD_PROFILE] = directory.name
    return False
