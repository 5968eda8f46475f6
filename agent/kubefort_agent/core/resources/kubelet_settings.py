"""The operator's kubelet settings in the running kubelet."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import FlagValue

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, read_record, write_record
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, overrides

HINT = (
    "remove the other value on the host and restart the kubelet, or make cluster.yaml agree with it; "
    "`systemctl cat kubelet` lists the drop-ins and environment files"
)
_RECORD = "kubelet.settings"
"""Lists the digests of the settings that a running kubelet was verified to have."""


@dataclass(frozen=True)
class KubeletSettings(Resource):
    """Keeps a host from converging while the running kubelet lacks a setting that is new or has changed.

    What the owner overrides later, or had overridden before an adoption, is only a warning of `kfctl doctor`.
    """

    expires: ClassVar[bool] = True  # a kubelet that starts after the pass is not drift

    fields: Mapping[str, object]
    flags: Mapping[str, FlagValue]
    adopted: bool = False
    key = "settings of the running kubelet"

    async def diff(self, host: Host) -> tuple[str, ...]:
        if _verified_digests(host) == set(self._digests().values()):
            return ()
        pid, _ = overrides.kubelet_process(host.root)
        if not pid:  # the kubelet's condition reports that it is not running
            return ()
        names = ", ".join(self._unverified_settings(host))
        return (f"kubelet: not verified to have {names or 'its settings'}",)

    async def apply(self, host: Host) -> None:
        """Verify the new settings in the running kubelet, and record them. Raises KubefortError if it lacks one."""
        pid, arguments = overrides.kubelet_process(host.root)
        if not pid:
            return
        # What the owner had overridden before an adoption is accepted without verification.
        is_first_after_adoption = not read_record(host, _RECORD) and self.adopted
        if not is_first_after_adoption:
            problem_by_setting = overrides.kubelet(host.root, arguments, self.fields, self.flags)
            unverified = self._unverified_settings(host)
            problems = [problem_by_setting[name] for name in unverified if name in problem_by_setting]
            if problems:
                raise KubefortError("; ".join(dict.fromkeys(problems)), HINT)
        write_record(host, _RECORD, " ".join(self._digests().values()))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / _RECORD)),)

    def _digests(self) -> dict[str, str]:
        """Return the name of each field and flag → a digest of its name and value."""
        settings = dict(self.fields)
        for flag, flag_value in self.flags.items():
            settings[f"--{flag}"] = flag_value
        return {
            name: hashlib.sha256(json.dumps([name, value], sort_keys=True).encode()).hexdigest()
            for name, value in settings.items()
        }

    def _unverified_settings(self, host: Host) -> list[str]:
        verified = _verified_digests(host)
        return [name for name, digest in self._digests().items() if digest not in verified]


def _verified_digests(host: Host) -> set[str]:
    record = read_record(host, _RECORD)
    return set(record.split()) if record else set()
