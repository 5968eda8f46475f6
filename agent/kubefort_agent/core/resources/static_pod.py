"""A static pod: a manifest in kubelet's manifest directory."""

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import yaml
from kubefort.disks import etcd_would_found
from kubefort.errors import MALFORMED
from kubefort.kubeadm.names import READ_AT_START
from kubefort.model.hosts import reasons
from kubefort.system import file_status
from kubefort.system.paths import MANIFESTS

from kubefort_agent.core.resources import static_pod_control
from kubefort_agent.core.resources.base import Resource
from kubefort_agent.core.resources.file import difference, text_difference, write_generated
from kubefort_agent.core.resources.starts import digest_of, record_start, started_with
from kubefort_agent.core.resources.undo import StopStaticPod, Undo
from kubefort_agent.system import Host, header

_IGNORED_FIELDS = {"creationTimestamp", "status", "startupProbe", READ_AT_START}
_IGNORED_FLAGS = ("--initial-cluster", "--shutdown-")
"""Prefixes of flags that matter only at the first start or do not justify a restart."""


@dataclass(frozen=True)
class StaticPod(Resource):
    """A static pod. STAMP in the manifest becomes the digest of the `read_at_start` files, so changes restart the pod.

    Attributes:
        ports: The ports that the pod listens on. The pod has stopped only when they are free.
        data: A command-line argument. If set, the pod has stopped only when no process called `name` has it.
        adopts: Keep an equivalent kubeadm manifest, and its running pod, until either manifest changes.
    """

    name: str
    manifest: bytes
    read_at_start: tuple[Path, ...] = ()
    ports: tuple[int, ...] = ()
    data: str = ""
    replaces: tuple[str, ...] = ()
    adopts: bool = False

    STAMP: ClassVar[str] = "sha256-of-what-is-read-at-start"

    @property
    def key(self) -> str:
        return f"static-pod {self.name}"

    @property
    def path(self) -> Path:
        return MANIFESTS / f"{self.name}.yaml"

    @property
    def watched(self) -> tuple[Path, ...]:
        return (self.path,)

    async def diff(self, host: Host) -> tuple[str, ...]:
        """Return how the host differs. The manifest on disk is in one of three states.

        It is kubeadm's and has yet to be adopted, or it is kubeadm's and has been kept as equivalent, or else it
        must be Kubefort's.
        """
        manifest = self._stamped_manifest(host)
        if kubeadm_manifest := self._kubeadm_manifest(host):
            return self._describe_adoption(kubeadm_manifest, manifest)
        keeps_kubeadm_manifest = self.adopts and started_with(host, self.path.name) == self._adoption_digest(host)
        if keeps_kubeadm_manifest:
            if self.name == "etcd" and etcd_would_found(host.root):
                return (f"{self.path}: would found a new cluster",)
            return ()
        if lines := difference(host.path(self.path), self.path, manifest, 0o600):
            return lines
        if static_pod_control.is_blocked(host, self.name, self.data):
            return (f"{self.path}: the kubelet has not started this pod, so the kubelet will be restarted",)
        return ()

    def _describe_adoption(self, kubeadm_manifest: bytes, manifest: bytes) -> tuple[str, ...]:
        """Return diff lines that say whether adoption keeps kubeadm's manifest or restarts the pod."""
        actual = canonical_manifest(kubeadm_manifest)
        wanted = canonical_manifest(manifest)
        if actual == wanted:
            return (f"{self.path}: matches Kubefort's manifest and will be kept",)
        summary = f"{self.path}: differs from Kubefort's manifest, so the pod will be restarted"
        return (summary, *text_difference(self.path, actual, wanted))

    def diff_reason(self, host: Host) -> str:
        kubeadm_manifest = self._kubeadm_manifest(host)
        if kubeadm_manifest and not _are_equivalent(kubeadm_manifest, self._stamped_manifest(host)):
            return reasons.POD_WILL_RESTART
        return reasons.OUT_OF_SYNC

    def _kubeadm_manifest(self, host: Host) -> bytes | None:
        """Return the manifest that predates adoption. Return None if there is none, or once it is kept or replaced."""
        file = host.path(self.path)
        if self.adopts and file_status.exists(file) and not started_with(host, self.path.name):
            return file.read_bytes()
        return None

    def _adoption_digest(self, host: Host) -> str:
        """Return the start record for a kept kubeadm manifest. It changes when that or Kubefort's manifest does."""
        return f"{hashlib.sha256(self._stamped_manifest(host)).hexdigest()} {digest_of(host, [self.path])}"

    async def apply(self, host: Host) -> None:
        """Write the manifest. If it is a new one, and not just restored, stop the old pod first.

        Anything that responds on the ports afterwards is then the new pod. The API server could not tell that,
        because kubelet may report the change up to a minute later.
        """
        manifest = self._stamped_manifest(host)
        kubeadm_manifest = self._kubeadm_manifest(host)
        if kubeadm_manifest and _are_equivalent(kubeadm_manifest, manifest):
            record_start(host, self.path.name, self._adoption_digest(host))  # marks kubeadm's manifest as kept
            return
        if static_pod_control.is_blocked(host, self.name, self.data) and self._stored_manifest(host) == manifest:
            # The manifest is right, but kubelet starts the pod only after a restart.
            await host.systemd.restart("kubelet.service")
            return
        digest = hashlib.sha256(manifest).hexdigest()
        is_new_manifest = started_with(host, self.path.name) != digest
        if is_new_manifest:
            await self.stop(host)
            record_start(host, self.path.name, digest)
        write_generated(host, self.path, manifest, 0o600)

    async def stop(self, host: Host) -> None:
        """Stop the pod. The start record is removed last, so that a failed or interrupted stop is retried."""
        if file_status.exists(host.path(self.path)) or started_with(host, self.path.name):
            await StopStaticPod(self.name, self.ports, self.data).run(host)

    def _stored_manifest(self, host: Host) -> bytes:
        return header.removed(self.path, host.path(self.path).read_bytes())

    def _stamped_manifest(self, host: Host) -> bytes:
        if not self.read_at_start:
            return self.manifest
        return self.manifest.replace(self.STAMP.encode(), digest_of(host, self.read_at_start).encode())

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (StopStaticPod(self.name, self.ports, self.data),)


def _are_equivalent(manifest: bytes, other_manifest: bytes) -> bool:
    return canonical_manifest(manifest) == canonical_manifest(other_manifest)


def canonical_manifest(manifest: bytes) -> bytes:
    """Return the manifest in a canonical order, without the fields that do not affect a running pod.

    This makes kubeadm's manifests comparable with Kubefort's.
    """
    try:
        return yaml.safe_dump(_canonicalize(yaml.safe_load(manifest)), width=1_000_000).encode()
    except (yaml.YAMLError, *MALFORMED):
        return manifest


def _canonicalize(value: Any) -> Any:
    """Sort all mappings and lists in a YAML value, and drop empty fields and the ignored fields and flags."""
    if isinstance(value, dict):
        fields = {key: _canonicalize(child) for key, child in value.items() if key not in _IGNORED_FIELDS}
        return {key: child for key, child in sorted(fields.items(), key=str) if child not in (None, "", {}, [])}
    if isinstance(value, list):
        items = [_canonicalize(item) for item in value if not str(item).startswith(_IGNORED_FLAGS)]
        return sorted(items, key=str)
    return value
