"""The setting `notifications` of cluster.yaml."""

from kubefort.model.document import Document


class Destination(Document, frozen=True):
    """A webhook, a chat channel or a mailbox."""

    name: str
    """Name in messages about the destination."""
    url_file: str
    """File with the destination's [URL](../tasks/notifications.md#destinations), relative to cluster.yaml. Only the
    coordinators get it."""


class NotificationSettings(Document, frozen=True):
    """Whom the coordinator tells when the cluster needs help."""

    destinations: tuple[Destination, ...] = ()
    """Up to 10 destinations. Each gets every message."""
    heartbeat_url_file: str = ""
    """File with an HTTP or HTTPS URL that the leader requests every minute, relative to cluster.yaml."""
    error_after_minutes: int = 5
    """How long an error must last before a message is sent, from 1 to 1440."""
