"""Find out how kubeadm's kubelet runs, and what of that would still apply under Kubefort's unit.

Adoption replaces kubelet.service, 10-kubeadm.conf, kubeadm-flags.env and config.yaml. All other drop-ins stay.
"""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import KubeletFiles

from kubefort_agent.core.components import kubelet
from kubefort_agent.core.components.component import Context
from kubefort_agent.system import facts, processes, unit_files
from kubefort_agent.system.kubelet import manifests, own_flags
from kubefort_agent.system.overrides import kubelet_files, kubelet_process
from kubefort_agent.system.unit_files import Line

EXTRA = "KUBELET_EXTRA_ARGS"
PLACEHOLDER = "--flags-of-kubefort"
_OWN_FLAGS = {str(kubelet.FLAGS_FILE): f"KUBELET_KUBEADM_ARGS={PLACEHOLDER}"}


@dataclass(frozen=True)
class RunningKubeletUnit:
    """The settings of kubelet.service, and the variables that they define."""

    lines: tuple[Line, ...]
    variables: dict[str, str]

    @property
    def command(self) -> list[str]:
        return unit_files.command(self.lines, self.variables)

    @property
    def extra(self) -> list[str]:
        """The arguments in KUBELET_EXTRA_ARGS."""
        return unit_files.split(self.variables.get(EXTRA, ""))


def present(root: Path) -> RunningKubeletUnit:
    """Return the service as it is on disk."""
    lines = tuple(unit_files.lines(unit_files.texts(kubelet.UNIT, root)))
    return RunningKubeletUnit(lines, unit_files.environment(lines, root))


def planned_unit(root: Path, spec: NodeSpec) -> str:
    """Return the text of the unit file that the agent writes on this host."""
    host_facts = facts.HostFacts(
        os_family=facts.os_family(facts.os_release(root)), cgroup_version=facts.cgroup_version(root)
    )
    return kubelet.unit(Context(spec, host_facts))


def planned(root: Path, spec: NodeSpec, *, drop_ins: bool = True) -> RunningKubeletUnit:
    """Return Kubefort's service with the drop-ins that stay. One placeholder stands for kubeadm-flags.env."""
    lines = own_flags.settings(root, planned_unit(root, spec), drop_ins=drop_ins)
    return RunningKubeletUnit(lines, unit_files.environment(lines, root, _OWN_FLAGS))


def files(root: Path, spec: NodeSpec) -> KubeletFiles:
    """Return the settings of the running kubelet. Variables are left out: they can hold proxy passwords."""
    _, arguments = kubelet_process(root)
    config_path, *drop_in_paths = kubelet_files(root, arguments)
    config = unit_files.read(root, config_path) if config_path else ""
    drop_ins = tuple(unit_files.read(root, path) for path in drop_in_paths)
    return KubeletFiles(
        config=config,
        drop_ins=drop_ins,
        flags=shlex.join(arguments),
        lasting=shlex.join(planned(root, spec).extra),
        pods={name: _static_pod_uids(root, name) for name in manifests.own_pods(spec)},
    )


def _static_pod_uids(root: Path, name: str) -> tuple[str, ...]:
    """Return the UIDs of the static pods that run this binary. The name of a pod's cgroup has its UID."""
    uids: set[str] = set()
    for pid in processes.masters(name, "", root):
        cgroups = unit_files.read(root, f"/proc/{pid}/cgroup")
        uids.update(re.findall(r"pod([0-9a-f]{32})\b", cgroups))
    return tuple(sorted(uids))
