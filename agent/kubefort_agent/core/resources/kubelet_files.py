"""The kubelet's checkpoints of a CPU or memory manager policy that has been changed."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import MALFORMED
from kubefort.system import files
from kubefort.system.paths import KUBELET

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host

_DEFAULT_POLICIES = {"cpu_manager_state": "none", "memory_manager_state": "None"}


@dataclass(frozen=True)
class KubeletStateFiles(Resource):
    """Removes a checkpoint of another policy than the configured one ("" if none is), before the kubelet exits over it.

    A policy that was configured once has the default value afterwards, so that the change can be reverted. Otherwise
    the checkpoint is kept, because the owner may set the policy in /etc/default/kubelet. KubeletWatcher handles damage.
    """

    cpu_policy: str = ""
    memory_policy: str = ""
    key = "kubelet's own files"

    async def diff(self, host: Host) -> tuple[str, ...]:
        return (
            *(f"{path}: is from another policy, and will be removed" for path in self._outdated(host)),
            *(f"{KUBELET / name}: its policy is not recorded" for name in self._unrecorded(host)),
        )

    async def apply(self, host: Host) -> None:
        for path in self._outdated(host):
            files.remove(host.path(path))
        for name in self._unrecorded(host):
            record_start(host, name, "configured")

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return tuple(RestoreFile(str(RECORDS / name)) for name in _DEFAULT_POLICIES)

    @property
    def _policies(self) -> dict[str, str]:
        return dict(zip(_DEFAULT_POLICIES, (self.cpu_policy, self.memory_policy), strict=True))

    def _unrecorded(self, host: Host) -> list[str]:
        other = (name for name, default in _DEFAULT_POLICIES.items() if self._policies[name] not in ("", default))
        return [name for name in other if not started_with(host, name)]

    def _outdated(self, host: Host) -> Iterator[Path]:
        for name, configured in self._policies.items():
            policy = configured or (_DEFAULT_POLICIES[name] if started_with(host, name) else "")
            if policy and _policy_of(host.path(KUBELET / name)) not in (policy, None):
                yield KUBELET / name


def _policy_of(checkpoint: Path) -> object:
    try:
        return json.loads(checkpoint.read_bytes())["policyName"]
    except (FileNotFoundError, *MALFORMED):
        return None
