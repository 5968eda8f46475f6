"""The stored record of what an add-on has installed."""

from typing import NamedTuple

from kubefort.model.document import Document
from kubefort.model.settings.addons import TIMEOUT_S

from kubefort_coordinator.core.state.records.table import Table


class ObjectIdentity(NamedTuple):
    """What identifies an object in every version of its API. As in Kubernetes, the core group is ""."""

    group: str
    kind: str
    namespace: str
    name: str


def api_group(api_version: str) -> str:
    """Return the group of an API version: "apps" for "apps/v1", and "" for "v1"."""
    group, _, _version = api_version.rpartition("/")
    return group


class ObjectRef(Document, frozen=True):
    """An object of an add-on. `namespace` is "" for a cluster-scoped one. `network`: it provides the pod network."""

    api_version: str
    kind: str
    name: str
    namespace: str = ""
    network: bool = False

    @property
    def identity(self) -> ObjectIdentity:
        """Return what identifies the object in every version of its API."""
        return ObjectIdentity(api_group(self.api_version), self.kind, self.namespace, self.name)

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
        """Return the key in ADDON_TABLE: "NAMESPACE/NAME" for a Helm release, and "/NAME" for manifests."""
        return f"{self.namespace}/{self.name}"


ADDON_TABLE = Table("addon", AddonRecord, key=lambda record: record.key)
