"""The kubelet's checkpoints of a CPU or memory manager policy that has been changed."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import MALFORMED
from kubefort.system import files
from kubefort.system.paths import KUBELET

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

_CPU_CHECKPOINT = "cpu_manager_state"
_MEMORY_CHECKPOINT = "memory_manager_state"
_DEFAULT_POLICIES = {_CPU_CHECKPOINT: "none", _MEMORY_CHECKPOINT: "None"}


@dataclass(frozen=True)
class KubeletStateFiles(Resource):
    """Removes a checkpoint that is from another policy than the configured one, because the kubelet exits over it.

    A policy is None if cluster.yaml does not set it. If cluster.yaml has set it before, which a record shows, the
    default policy applies, so that the change can be reverted. Otherwise the checkpoint is kept, because the
    owner may set the policy in /etc/default/kubelet. KubeletWatcher handles damaged checkpoints.
    """

    cpu_policy: str | None = None
    memory_policy: str | None = None
    key = "kubelet's own files"

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = [f"{path}: is from another policy, and will be removed" for path in self._outdated_checkpoints(host)]
        lines += [f"{KUBELET / name}: its policy is not recorded" for name in self._unrecorded_checkpoints(host)]
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        for path in self._outdated_checkpoints(host):
            files.remove(host.path(path))
        for name in self._unrecorded_checkpoints(host):
            write_record(host, name, "configured")

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return tuple(RestoreFile(str(RECORDS / name)) for name in _DEFAULT_POLICIES)

    @property
    def _configured_policies(self) -> dict[str, str | None]:
        """The file name of each checkpoint → its policy in cluster.yaml."""
        return {_CPU_CHECKPOINT: self.cpu_policy, _MEMORY_CHECKPOINT: self.memory_policy}

    def _unrecorded_checkpoints(self, host: Host) -> list[str]:
        """Return the names of the checkpoints for which a non-default policy is configured, but not yet recorded."""
        names = []
        for name, policy in self._configured_policies.items():
            if policy and policy != _DEFAULT_POLICIES[name] and not read_record(host, name):
                names.append(name)
        return names

    def _outdated_checkpoints(self, host: Host) -> Iterator[Path]:
        """Yield the checkpoints that are from another policy than the one that applies now."""
        for name, configured_policy in self._configured_policies.items():
            if configured_policy:
                wanted_policy = configured_policy
            elif read_record(host, name):  # a policy was configured earlier
                wanted_policy = _DEFAULT_POLICIES[name]
            else:
                continue
            checkpoint_policy = _policy_of(host.path(KUBELET / name))
            if checkpoint_policy is not None and checkpoint_policy != wanted_policy:
                yield KUBELET / name


def _policy_of(checkpoint: Path) -> object:
    """Return the policy that a checkpoint names, or None if the file is missing or damaged."""
    try:
        return json.loads(checkpoint.read_bytes())["policyName"]
    except (FileNotFoundError, *MALFORMED):
        return None
