"""What has been said, and what each destination has yet to get. A new leader continues from these records."""

from typing import Literal

from kubefort.model.document import Document

from kubefort_coordinator.core.state.records.table import Table

MessageKind = Literal["info", "success", "warning", "failure"]
"""Apprise's types of notification."""
Topic = Literal["errors", "ended", "stopped", "booted", "patches", "upgraded"]


class Notification(Document, frozen=True):
    kind: MessageKind
    title: str
    body: str


class NotificationHistory(Document, frozen=True):
    """What the messages so far have said.

    Attributes:
        since: When the cluster got its first destination. Nothing that ended earlier is reported.
        errors: Reason → hosts, for the errors that a message has named and that have not ended. "" is the cluster.
        lasting: The reasons among them that have lasted, whose end therefore gets a message.
        news: The keys of the News that was sent, oldest first.
        sent: When the recent messages of each topic were written.
    """

    since: float
    errors: dict[str, tuple[str, ...]] = {}
    lasting: tuple[str, ...] = ()
    news: tuple[str, ...] = ()
    sent: dict[Topic, tuple[float, ...]] = {}


class Outbox(Document, frozen=True):
    """The messages that a destination has not accepted yet, oldest first.

    Attributes:
        url_file: The reference to its stored URL.
        is_tested: Whether it has accepted a message at that URL.
        error: Why the last attempt has failed, or "".
    """

    destination: str
    url_file: str
    messages: tuple[Notification, ...] = ()
    is_tested: bool = False
    error: str = ""


HISTORY_KEY = "history"
HISTORY_TABLE = Table("notifications", NotificationHistory, key=lambda _: HISTORY_KEY)
OUTBOX_TABLE = Table("outbox", Outbox, key=lambda outbox: outbox.destination)
