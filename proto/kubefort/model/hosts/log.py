"""Queries for component logs, and the lines that they return."""

from typing import Annotated

from kubefort.model.bounds import Limit
from kubefort.model.document import Document

MAX_LINE_LENGTH = 1 << 18
"""Lines with more characters than this are split."""


class LogQuery(Document, frozen=True):
    """A request for lines of a component's log.

    Attributes:
        follow: Keep streaming new lines, also across restarts of the component.
        tail: The number of most recent lines to return, or -1 for all.
        since: Return only lines logged after this Unix time.
        previous: Return only lines logged before the component last started.
    """

    component: str
    follow: bool = False
    tail: int = -1
    since: float = 0.0
    previous: bool = False


class LogLine(Document, frozen=True, forbid_unknown_fields=False):
    """A log line. `time` is a Unix time from the host's clock. `text` can contain control characters."""

    time: float
    text: Annotated[str, Limit(text=4 * MAX_LINE_LENGTH, clean=None)]
