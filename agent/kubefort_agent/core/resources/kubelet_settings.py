"""The operator's kubelet settings in the running kubelet."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import FlagValue

from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.starts import RECORDS, record_start, started_with
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RestoreFile
from kubefort_agent.system import Host, overrides

HINT = (
    "remove the other value on the host and restart the kubelet, or make cluster.yaml agree with it; "
    "`systemctl cat kubelet` lists the drop-ins and environment files"
)
_RECORD = "kubelet.settings"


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
        if set(started_with(host, _RECORD).split()) == set(self._digests().values()):
            return ()
        if not overrides.kubelet_process(host.root)[0]:  # the kubelet's condition reports that
            return ()
        return (f"kubelet: not verified to have {', '.join(self._changed(host)) or 'its settings'}",)

    async def apply(self, host: Host) -> None:
        pid, words = overrides.kubelet_process(host.root)
        if not pid:
            return
        if started_with(host, _RECORD) or not self.adopted:
            found = overrides.kubelet(host.root, words, self.fields, self.flags)
            if lacking := [found[name] for name in self._changed(host) if name in found]:
                raise KubefortError("; ".join(dict.fromkeys(lacking)), HINT)
        record_start(host, _RECORD, " ".join(self._digests().values()))

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RestoreFile(str(RECORDS / _RECORD)),)

    def _digests(self) -> dict[str, str]:
        settings = {**self.fields, **{f"--{flag}": value for flag, value in self.flags.items()}}
        return {
            name: hashlib.sha256(json.dumps([name, value], sort_keys=True).encode()).hexdigest()
            for name, value in settings.items()
        }

    def _changed(self, host: Host) -> list[str]:
        verified = started_with(host, _RECORD).split()
        return [name for name, digest in self._digests().items() if digest not in verified]
