"""What the cluster knows about patch releases."""

from kubefort.model.document import Document

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.table import Table

_KEY = "state"


class PatchLookup(Document, frozen=True):
    """The last request to the download site.

    Attributes:
        time: When it was made, in seconds since 1970.
        newest: The release in the last valid answer from `url`, or "".
        error: Why this request has had no valid answer, or "".
    """

    url: str
    time: float
    newest: str = ""
    error: str = ""


class PatchRefusal(Document, frozen=True):
    """Why the last attempt to download `version`, or to plan its upgrade, has failed at `time`."""

    version: str
    time: float
    reason: str


class PatchRecord(Document, frozen=True):
    """The patches of the cluster's minor version that are newer than its version.

    Attributes:
        known_since: Each that the site names, or that has a bundle → when the leader first saw it.
        installable: The newest of them that the schedule may download, or that has a bundle which it may use, or "".
    """

    lookup: PatchLookup | None = None
    known_since: dict[str, float] = {}
    installable: str = ""
    refusal: PatchRefusal | None = None


PATCH_TABLE = Table("patches", PatchRecord, key=lambda _: _KEY)


def load(records: Records) -> PatchRecord:
    return PATCH_TABLE.get(records, _KEY) or PatchRecord()


def save(records: Records, record: PatchRecord) -> None:
    """Store the record if it has changed."""
    if record != load(records):
        PATCH_TABLE.put(records, record)
