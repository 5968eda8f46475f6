"""Check containerd's effective configuration for `kfctl status` and `doctor`."""

from __future__ import annotations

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
    """Return at most one error and one warning. The agent's model of the files is compared with containerd's own."""
    if not spec.reaches("node"):
        return ()
    errors: list[str] = []
    warnings: list[str] = []
    try:
        if not (version := await Containerd(root).version()):  # the condition of containerd reports this
            return ()
        known = planned_facts(spec.running, await facts.gather(root))
        if "containerd" in known.runtime.bundled and known.runtime.blocker:
            errors.append(known.runtime.blocker)
        needs = containerd_needs(Context(spec.running, known))
        planned = containerd_plan.plan(root, needs, version)
        warnings += overriding_drop_ins(planned)
        errors += [*conflicts(planned.wanted), *unusable_registries(planned, spec)]
        if lacking := list(_lacking(await containerd_plan.effective(planned.binary, planned.wanted), needs)):
            paths = [each.path for each, _ in planned.changed] or [each.path for each in planned.wanted.effective]
            errors.append(f"with {', '.join(paths)}, {' and '.join(lacking)}")
    except CommandFailed as error:
        return (findings.CONTAINERD_NOT_CHECKED.check(error.message),)
    except (KubefortError, OSError) as error:
        errors.append(error.message if isinstance(error, KubefortError) else str(error))
    return (
        *((findings.CONTAINERD_CONFIG.check("; ".join(errors)),) if errors else ()),
        *((findings.CONTAINERD_DROP_IN.check("; ".join(warnings)),) if warnings else ()),
    )


def _lacking(config: LoadedContainerdConfig, needs: ContainerdRequirements) -> Iterator[str]:
    if (image := config.value(("sandbox_image",))) != needs.sandbox_image:
        yield f"the sandbox image is {image} (expected {needs.sandbox_image})"
    if not (shim := config.value((*RUNTIMES, "runc", "runtime_type"))):
        yield "the runtime runc is not defined"
    elif shim == RUNC and bool(config.value((*RUNTIMES, "runc", "options", "SystemdCgroup"))) != needs.systemd_cgroup:
        yield "runc and kubelet use different cgroup drivers"
