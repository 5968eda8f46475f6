"""Keep one outbox for each destination, and deliver from it. A message is sent at least once, and in order."""

from collections.abc import Sequence

from kubefort.model.settings.cluster import Cluster
from msgspec.structs import replace

from kubefort_coordinator.core.context import Coordinator
from kubefort_coordinator.features.notifications import messages, sender
from kubefort_coordinator.features.notifications.records import OUTBOX_TABLE, Notification, Outbox
from kubefort_coordinator.lifecycle.hosts import stored_files

MAX_MESSAGES = 20
"""A destination that is away for long gets only this many of the newest messages."""


def follow_settings(coordinator: Coordinator, cluster: Cluster) -> None:
    """Delete the outboxes of removed destinations, and queue a test for each destination with a new URL."""
    url_files = {destination.name: destination.url_file for destination in cluster.notifications.destinations}
    outboxes = {outbox.destination: outbox for outbox in OUTBOX_TABLE.all(coordinator.records)}
    for name in outboxes.keys() - url_files.keys():
        OUTBOX_TABLE.delete(coordinator.records, name)
    for name, url_file in url_files.items():
        old = outboxes.get(name)
        if old is not None and old.url_file == url_file:
            continue
        test = messages.signed(messages.test(name), cluster, coordinator.clock())
        # What the old URL has not accepted goes to the new one, except for its test.
        waiting = [message for message in old.messages if message.title != test.title] if old else []
        OUTBOX_TABLE.put(coordinator.records, Outbox(name, url_file, (test, *waiting)))


def add(coordinator: Coordinator, new_messages: Sequence[Notification]) -> None:
    """Queue messages for every destination."""
    for outbox in OUTBOX_TABLE.all(coordinator.records):
        waiting = (*outbox.messages, *new_messages)
        OUTBOX_TABLE.put(coordinator.records, replace(outbox, messages=waiting[-MAX_MESSAGES:]))


async def deliver(coordinator: Coordinator, destination: str) -> bool:
    """Send the messages of one outbox until one fails. Return whether it is empty."""
    records = coordinator.records
    while (outbox := OUTBOX_TABLE.get(records, destination)) is not None and outbox.messages:
        message = outbox.messages[0]
        # After a crash, a message that was sent must not be written a second time.
        await records.store.durable()
        proxy = stored_files.proxy_variables(coordinator, records.require_cluster().cluster)
        error = await sender.delivery_blocker(coordinator.pki.stored_file(outbox.url_file), message, proxy)

        current = OUTBOX_TABLE.get(records, destination)
        if current is None or current.url_file != outbox.url_file:
            continue  # the result says nothing about the new URL
        if error is not None:
            if error != current.error:
                OUTBOX_TABLE.put(records, replace(current, error=error))
            return False
        waiting = tuple(other for other in current.messages if other != message)
        OUTBOX_TABLE.put(records, replace(current, messages=waiting, is_tested=True, error=""))
    return True
