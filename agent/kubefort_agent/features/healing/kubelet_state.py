"""Move aside the state that keeps the kubelet from starting (docs/concepts/damaged-files.md).

There is no list of checkpoints. The kubelet's own last error says which of its files it cannot use.
"""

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
from kubefort.system import file_status, files
from kubefort.system.paths import KUBELET
from kubefort.system.retry import within

from kubefort_agent.core.components.kubelet import UNIT
from kubefort_agent.core.reconcile.report import is_paused
from kubefort_agent.core.watchers.termination_log import ALIVE_S, READ_TIMEOUT_S
from kubefort_agent.core.watchers.watcher import HostWatcher, Scope
from kubefort_agent.features.healing import rebuildable
from kubefort_agent.system import Host, journal, systemd

INTERVAL_S = 2.0
STEADY_INTERVAL_S = 10.0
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
        why: The evidence, for the event about their move.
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
    interval_s = INTERVAL_S
    repairs = True
    follows_changes = True

    def __init__(self, scope: Scope) -> None:
        super().__init__(scope)
        self._invocation = systemd.invocation(UNIT, self._host.root)
        self._running_since = self._clock()
        # The ID of the first run of the kubelet that failed with each suspect.
        self._rejected_by: dict[Suspect, str] = {}
        self._torn_and_moved: list[Suspect] = []

    async def check(self) -> None:
        """Check once. Raises KubefortError or OSError; a file that cannot be read is not known to be damaged."""
        spec = self._spec_to_heal()
        previous_invocation = self._invocation
        # systemd gives each run of a unit a new invocation ID.
        self._invocation = systemd.invocation(UNIT, self._host.root)
        has_kept_running = bool(self._invocation) and self._invocation == previous_invocation
        is_steady = has_kept_running and self._clock() - self._running_since >= ALIVE_S
        self.interval_s = STEADY_INTERVAL_S if is_steady else INTERVAL_S
        if has_kept_running:
            await self._note_recovery()
            return
        self._running_since = self._clock()
        if spec is None or not spec.reaches("etcd") or is_paused(spec):
            return
        run = await within(READ_TIMEOUT_S, journal.last_run(UNIT))
        if not run.failed:
            return
        errors = crash_signatures.errors(run.lines)
        suspects = [*checkpoints(self._host, errors), *certificates(self._host, spec)]
        for suspect in suspects:
            if not suspect.torn:
                # A file that looks intact may be newer than the error, so a second run must reject the same content.
                first_run_id = self._rejected_by.setdefault(suspect, run.id)
                is_first_rejection = first_run_id == run.id
                if is_first_rejection:
                    continue
            await self._move_aside(suspect)

    async def _move_aside(self, suspect: Suspect) -> None:
        # Each kind is FILE_NAME.DIGEST (see `Suspect.state`).
        moved_names = [state.kind.rpartition(".")[0] for state in rebuildable.tried(self._host, KUBELET)]
        if moved_names.count(suspect.paths[0].name) >= MAX_ATTEMPTS:
            return
        if await suspect.state.move_aside(self._host, suspect.paths, suspect.why):
            self._rejected_by.clear()
            if suspect.torn:
                self._torn_and_moved.append(suspect)

    async def _note_recovery(self) -> None:
        """Record which of the moved files the running kubelet has recovered from: all of them after ALIVE_S."""
        if self._clock() - self._running_since >= ALIVE_S:
            states = rebuildable.tried(self._host, KUBELET)
        else:
            # The kubelet never writes a torn file, so that damage is over as soon as the kubelet runs without it.
            states = [suspect.state for suspect in self._torn_and_moved]
        for state in states:
            await state.recovered(self._host)
        self._torn_and_moved.clear()


def checkpoints(host: Host, errors: Sequence[str]) -> Iterator[Suspect]:
    """Yield the checkpoints that the kubelet's last errors reject. Links and the files of others are never included."""
    named_in_errors = {Path(path) for path in crash_signatures.paths_below(str(KUBELET), errors)}
    # An error about a state file may give only its name.
    top_level = {KUBELET / local.name for local in host.path(KUBELET).glob("*")}
    for path in sorted(named_in_errors | top_level):
        if not _is_kubelet_file(host, path) or not crash_signatures.rejects_checkpoint(errors, str(path)):
            continue
        content = host.path(path).read_bytes()
        torn = files.is_torn(content)
        fault = "is damaged" if torn else "is damaged or no longer fits this host"
        why = f"the kubelet cannot start: its checkpoint {path} {fault}"
        yield Suspect(paths=(path,), digest=_digest(content), torn=torn, why=why)


def _is_kubelet_file(host: Host, path: Path) -> bool:
    """Return whether a path is a regular file that no link leads to, outside the directories in OF_OTHERS."""
    relative = path.relative_to(KUBELET)
    local = host.path(path)
    if not file_status.is_file(local):
        return False
    has_link = local.resolve() != host.path(KUBELET).resolve() / relative
    return not has_link and relative.parts[0] not in OF_OTHERS


def certificates(host: Host, spec: NodeSpec) -> Iterator[Suspect]:
    """Yield the unusable certificates that the kubelet issues or requests by itself. The agent repairs the others."""
    for paths in _serving_certificates(host, spec):
        local_paths = [host.resolve(path) for path in paths]
        contents = [local.read_bytes() for local in local_paths if file_status.exists(local)]
        if not contents or _can_load(certificate=local_paths[0], key=local_paths[-1]):
            continue
        yield Suspect(
            paths=paths,
            digest=_digest(b"".join(contents)),
            torn=any(files.is_torn(content) for content in contents),
            why=f"the kubelet cannot start: its serving certificate {paths[0]} is damaged",
        )


def _serving_certificates(host: Host, spec: NodeSpec) -> list[tuple[Path, ...]]:
    """Return the files of each serving certificate: one file with both parts, or the certificate and then its key."""
    groups: list[tuple[Path, ...]] = []
    for local in host.path(KUBELET_PEM.parent).glob("*-current.pem"):
        if local.name != KUBELET_PEM.name:  # that is the client certificate
            groups.append((KUBELET_PEM.with_name(local.name),))
    extra_args = spec.cluster.component("kubelet").extra_args
    is_configured = "tlsCertFile" in chosen(spec.cluster) or "tls-cert-file" in extra_args
    if not is_configured:
        groups.append(SELF_SIGNED)
    return groups


def _can_load(certificate: Path, key: Path) -> bool:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # a weak key is not a damaged one
    with contextlib.suppress(ssl.SSLError, FileNotFoundError):
        context.load_cert_chain(certificate, key, password=b"")
        return True
    return False


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:8]
