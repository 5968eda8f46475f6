"""Check containerd's effective configuration for `kfctl status` and `doctor`."""

from collections.abc import Iterator
from pathlib import Path

from kubefort import findings
from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system.process import CommandFailed

from kubefort_agent.core.components.bundled_runtime import planned_facts
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.runtime import containerd_needs
from kubefort_agent.core.resources import containerd_plan
from kubefort_agent.core.resources.containerd_merge import RUNC, RUNTIMES, ContainerdRequirements, conflicts
from kubefort_agent.features.preflight.containerd import overriding_drop_ins, unusable_registries
from kubefort_agent.system import facts
from kubefort_agent.system.runtimes.containerd import Containerd
from kubefort_agent.system.runtimes.containerd_config import LoadedContainerdConfig


async def check_containerd(spec: NodeSpec, root: Path) -> tuple[Check, ...]:
    """Check that the configuration that containerd would load has Kubefort's settings.

    Return at most one error and one warning, each with all of its messages.
    """
    if not spec.reaches("node"):
        return ()
    errors: list[str] = []
    warnings: list[str] = []
    try:
        version = await Containerd(root).version()
        if not version:  # containerd's condition reports that it is missing
            return ()
        host_facts = planned_facts(spec.running, await facts.gather(root))
        if "containerd" in host_facts.runtime.bundled and host_facts.runtime.blocker:
            errors.append(host_facts.runtime.blocker)
        needs = containerd_needs(Context(spec.running, host_facts))
        planned = containerd_plan.plan(root, needs, version)
        warnings += overriding_drop_ins(planned)
        errors += [*conflicts(planned.wanted), *unusable_registries(planned, spec)]
        errors += await _compare_with_containerd(planned, needs)
    except CommandFailed as error:
        return (findings.CONTAINERD_NOT_CHECKED.check(error.message),)
    except KubefortError as error:
        errors.append(error.message)
    except OSError as error:
        errors.append(str(error))

    checks = []
    if errors:
        checks.append(findings.CONTAINERD_CONFIG.check("; ".join(errors)))
    if warnings:
        checks.append(findings.CONTAINERD_DROP_IN.check("; ".join(warnings)))
    return tuple(checks)


async def _compare_with_containerd(planned: containerd_plan.ContainerdPlan, needs: ContainerdRequirements) -> list[str]:
    """Let containerd itself load the planned files, and return an error message if the result misses a need."""
    effective = await containerd_plan.effective(planned.binary, planned.wanted)
    unmet = list(_unmet_needs(effective, needs))
    if not unmet:
        return []
    paths = [file.path for file, _ in planned.changed]
    if not paths:
        paths = [file.path for file in planned.wanted.effective]
    return [f"with {', '.join(paths)}, {' and '.join(unmet)}"]


def _unmet_needs(config: LoadedContainerdConfig, needs: ContainerdRequirements) -> Iterator[str]:
    image = config.value(("sandbox_image",))
    if image != needs.sandbox_image:
        yield f"the sandbox image is {image} (expected {needs.sandbox_image})"
    shim = config.value((*RUNTIMES, "runc", "runtime_type"))
    if not shim:
        yield "the runtime runc is not defined"
    elif shim == RUNC:
        uses_systemd_cgroup = bool(config.value((*RUNTIMES, "runc", "options", "SystemdCgroup")))
        if uses_systemd_cgroup != needs.systemd_cgroup:
            yield "runc and kubelet use different cgroup drivers"
