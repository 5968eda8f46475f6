"""Move aside the state that keeps the kubelet from starting (docs/concepts/damaged-files.md).

There is no list of checkpoints. The kubelet's own last error says which of its files it cannot use.
"""

from __future__ import annotations

import contextlib
import hashlib
import ssl
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from kubefort.kubeadm.certificates import KUBELET_PEM
from kubefort.kubeadm.kubelet import chosen
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.reports import crash_signatures
from kubefort.system import files
from kubefort.system.paths import KUBELET
from kubefort.system.retry import within

from kubefort_agent.core.components.kubelet import UNIT
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.termination_log import ALIVE_S, READ_TIMEOUT_S
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.healing import rebuildable
from kubefort_agent.system import Host, journal, systemd

MAX_ATTEMPTS = 3
"""How many different contents of one file are moved aside before the kubelet has recovered."""

OF_OTHERS = ("pods", "plugins", "plugins_registry", "checkpoints", "seccomp", "pki", rebuildable.DIRECTORY)
"""No file in these directories is a checkpoint of the kubelet. `checkpoints` holds the owner's copies of containers."""

SELF_SIGNED = (KUBELET / "pki/kubelet.crt", KUBELET / "pki/kubelet.key")
"""The kubelet creates this serving certificate if none is configured and both files are missing."""


@dataclass(frozen=True)
class Suspect:
    """Files that the kubelet cannot use.

    Attributes:
        digest: Identifies their content.
        torn: The content alone proves the damage.
    """

    paths: tuple[Path, ...]
    digest: str
    torn: bool
    why: str

    @property
    def state(self) -> rebuildable.Rebuildable:
        return rebuildable.Rebuildable(f"{self.paths[0].name}.{self.digest}", KUBELET)


class KubeletWatcher(HostWatcher):
    """Reads the kubelet's log only after the kubelet has exited. It needs no coordinator."""

    name = "kubelet-state"
    delay_s = 2.0
    interval_s = 2.0
    repairs = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._invocation, self._since = systemd.invocation(UNIT, self._host.root), self._clock()
        self._rejected_by: dict[Suspect, str] = {}
        self._torn: list[Suspect] = []

    async def check(self) -> None:
        """Check once. Raises KubefortError or OSError; a file that cannot be read is not known to be damaged."""
        spec = self._spec_to_heal()
        before = self._invocation
        self._invocation = systemd.invocation(UNIT, self._host.root)
        if self._invocation and self._invocation == before:
            await self._note_recovery()
            return
        self._since = self._clock()
        if spec is None or not spec.reaches("etcd") or is_paused(spec):
            return
        run = await within(READ_TIMEOUT_S, journal.last_run(UNIT))
        if not run.failed:
            return
        for each in (*checkpoints(self._host, crash_signatures.errors(run.lines)), *certificates(self._host, spec)):
            # A file that looks intact may be newer than the error, so a second run must reject the same content.
            if each.torn or self._rejected_by.setdefault(each, run.id) != run.id:
                await self._move_aside(each)

    async def _move_aside(self, suspect: Suspect) -> None:
        attempts = [each.kind.rpartition(".")[0] for each in rebuildable.tried(self._host, KUBELET)]
        if attempts.count(suspect.paths[0].name) >= MAX_ATTEMPTS:
            return
        if await suspect.state.move_aside(self._host, suspect.paths, suspect.why):
            self._rejected_by.clear()
            self._torn += [suspect] if suspect.torn else []

    async def _note_recovery(self) -> None:
        """The kubelet never writes a torn file, so that damage is over as soon as the kubelet runs without it."""
        stable = self._clock() - self._since >= ALIVE_S
        for state in rebuildable.tried(self._host, KUBELET) if stable else [each.state for each in self._torn]:
            await state.recovered(self._host)
        self._torn.clear()


def checkpoints(host: Host, errors: Sequence[str]) -> Iterator[Suspect]:
    """Yield the checkpoints that the kubelet's last errors reject. Links and the files of others are never included."""
    named = map(Path, crash_signatures.paths_below(str(KUBELET), errors))
    top = (KUBELET / each.name for each in host.path(KUBELET).glob("*"))
    for path in sorted({*named, *top}):
        relative = path.relative_to(KUBELET)
        local = host.path(path)
        is_own = local.is_file() and local.resolve() == host.path(KUBELET).resolve() / relative
        if is_own and relative.parts[0] not in OF_OTHERS and crash_signatures.rejects_checkpoint(errors, str(path)):
            content = local.read_bytes()
            torn = files.is_torn(content)
            fault = "is damaged" if torn else "is damaged or no longer fits this host"
            yield Suspect((path,), _digest(content), torn, f"the kubelet cannot start: its checkpoint {path} {fault}")


def certificates(host: Host, spec: NodeSpec) -> Iterator[Suspect]:
    """Yield the unusable certificates that the kubelet issues or requests by itself. The agent repairs the others."""
    rotated = (KUBELET_PEM.with_name(each.name) for each in host.path(KUBELET_PEM.parent).glob("*-current.pem"))
    pairs: list[tuple[Path, ...]] = [(link,) for link in rotated if link != KUBELET_PEM]
    is_owners = "tlsCertFile" in chosen(spec.cluster) or "tls-cert-file" in spec.cluster.component("kubelet").extra_args
    for paths in pairs if is_owners else (*pairs, SELF_SIGNED):
        found = [local.read_bytes() for local in map(host.resolve, paths) if local.exists()]
        if found and not _loads(host.resolve(paths[0]), host.resolve(paths[-1])):
            why = f"the kubelet cannot start: its serving certificate {paths[0]} is damaged"
            yield Suspect(paths, _digest(b"".join(found)), any(map(files.is_torn, found)), why)


def _loads(certificate: Path, key: Path) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # a weak key is not a damaged one
    with contextlib.suppress(ssl.SSLError, FileNotFoundError):
        context.load_cert_chain(certificate, key, password=b"")
        return True
    return False


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:8]
