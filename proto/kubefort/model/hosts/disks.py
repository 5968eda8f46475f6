"""A directory whose disk is missing, as a host reports it. See kubefort.disks."""

from collections.abc import Iterable
from typing import Annotated, Literal

from kubefort.errors import Refused
from kubefort.model.bounds import Limit, Word
from kubefort.model.document import Document

_Path = Annotated[str, Limit(text=400)]

_CAUSES = {
    "Configured": "{mount} is not mounted, although /etc/fstab or a mount unit says so",
    "Unmounted": "{mount} is not mounted",
    "Link": "it is a symbolic link into {mount}, which is not there",
    "Empty": "the disk at {mount} does not have it",
    "Other": "the disk at {mount} has other data, or a copy from before the directory was moved",
}


class MissingData(Document, frozen=True, forbid_unknown_fields=False):
    """The data of `directory` is not there, because of the disk at `mount`.

    Attributes:
        token: Chosen by the agent each time that it finds the data missing. The operator accepts a token, so an
            acceptance never applies to a later loss.
    """

    directory: _Path
    mount: _Path
    cause: Literal["Configured", "Unmounted", "Link", "Empty", "Other"]
    token: Word = ""

    @property
    def summary(self) -> str:
        cause = _CAUSES[self.cause].format(mount=self.mount) if self.cause in _CAUSES else self.cause
        return f"the data of {self.directory} is missing: {cause}"

    @property
    def loss(self) -> str:
        """What accepting the directory means."""
        return f"{self.summary}; the host goes on without that data"

    @property
    def blocker(self) -> str | None:
        """What the owner must do before the directory can be accepted as it is, or None."""
        if self.cause == "Configured":
            return "mount the new disk first, or remove the entry from /etc/fstab or disable the mount unit"
        if self.cause == "Link":
            return "create the directory that the link points to first, or remove the link"
        return None


def require_acceptable(host: str, missing: Iterable[MissingData]) -> None:
    """Raise Refused if a disk is still expected. It would hide whatever the host writes in its place."""
    for data in missing:
        if data.blocker:
            raise Refused(f"cannot accept the disks of {host}: {data.summary}", data.blocker)
