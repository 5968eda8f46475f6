"""The stored record of what an add-on has installed."""

from __future__ import annotations

from kubefort.model.document import Document
from kubefort.model.settings.addons import TIMEOUT_S

from kubefort_coordinator.core.state.records.table import Table


class ObjectRef(Document, frozen=True):
    """An object of an add-on. `namespace` is "" for a cluster-scoped one. `network`: it provides the pod network."""

    api_version: str
    kind: str
    name: str
    namespace: str = ""
    network: bool = False

    @property
    def identity(self) -> tuple[str, str, str, str]:
        """Return what identifies the object in every version of its API."""
        return self.api_version.rpartition("/")[0], self.kind, self.namespace, self.name

    def __str__(self) -> str:
        return f"{self.kind} {self.namespace}/{self.name}" if self.namespace else f"{self.kind} {self.name}"


class HelmRelease(Document, frozen=True):
    """A Helm release that the coordinator has installed, or is about to.

    Attributes:
        first_deployed: Helm's time of the first revision, which tells it from a later release of the same name.
        revision: The UID of the Secret of the last revision that succeeded; "" while helm runs, and after it failed.
    """

    first_deployed: str = ""
    revision: str = ""


class AddonRecord(Document, frozen=True):
    """What an add-on has installed. It is written before the cluster changes, so that a crash loses no object.

    Attributes:
        namespace: The namespace of the Helm release; "" for manifests.
        applied: The digest of the content that is completely installed, or "".
        ready: Whether the wait for that content's workloads has ended.
        variables: The placeholders that the content uses, with the values that replaced them.
        objects: The objects of the latest content, in installation order.
        stale: The objects of earlier content that have yet to be pruned.
        chart: The artifact name and the stored file of a downloaded chart or manifest.
        position: The add-on's last index in the list. Add-ons are removed from the highest to the lowest.
        timeout_seconds: The add-on's last timeout, which also applies to its removal.
        from_backup: The add-on may have been removed after the backup. It is not repaired until it is found intact.
        unfetched: Why the last attempt could not download an add-on that may wait, or "".
    """

    name: str
    namespace: str = ""
    applied: str = ""
    ready: bool = False
    variables: dict[str, str] = {}
    objects: tuple[ObjectRef, ...] = ()
    stale: tuple[ObjectRef, ...] = ()
    chart: tuple[str, str] = ("", "")
    release: HelmRelease | None = None
    position: int = 0
    timeout_seconds: int = TIMEOUT_S
    from_backup: bool = False
    unfetched: str = ""

    @property
    def key(self) -> str:
        """Return the record's name. A release in another namespace is another add-on, and so are manifests."""
        return f"{self.namespace}/{self.name}"


ADDON_TABLE = Table("addon", AddonRecord, key=lambda each: each.key)
