"""Leader election in etcd. The leader's token is stored under a key that expires with its lease."""

import contextlib
import threading
import time

from kubefort.errors import Unavailable

from kubefort_coordinator.lifecycle.replication.keyspace import ABSENT, Keyspace

LEADER = "leader"
LEASE_S = 6
"""Seconds until a dead leader is replaced. An etcd leader election restarts this period."""
RENEW_S = 1.0


class Leadership:
    """A held lease. A dedicated thread renews it, so that a busy event loop cannot delay the renewal.

    Attributes:
        fence: The condition for every write, so that a leader that has lost the lease unnoticed changes nothing.
    """

    def __init__(self, keys: Keyspace, lease: int, token: bytes, requested_at: float) -> None:
        self.fence = {LEADER: token}
        self._keys = Keyspace(keys.access, keys.prefix)  # for the thread: a Keyspace is not thread-safe
        self._lease = lease
        self._until = requested_at + LEASE_S  # in monotonic seconds
        self._resigned = threading.Event()
        self._thread = threading.Thread(target=self._renew_until_resigned, name="lease", daemon=True)
        self._thread.start()

    @property
    def is_held(self) -> bool:
        return not self._resigned.is_set() and time.monotonic() < self._until

    def resign(self) -> None:
        """Revoke the lease, so that another coordinator can lead immediately."""
        self._resigned.set()
        self._thread.join()

    def _renew_until_resigned(self) -> None:
        while not self._resigned.wait(RENEW_S) and self.is_held:
            requested_at = time.monotonic()
            with contextlib.suppress(Unavailable):
                self._until = requested_at + self._keys.renew(self._lease)
        with contextlib.suppress(Unavailable):
            self._keys.revoke(self._lease)
        self._keys.close()


def campaign(keys: Keyspace, name: str) -> Leadership | None:
    """Try to become the leader. Return None if another coordinator leads. Raises Unavailable."""
    if keys.get(LEADER):
        return None
    requested_at = time.monotonic()
    lease = keys.grant(LEASE_S)
    token = f"{name} {lease:x}".encode()
    is_written = keys.write({LEADER: ABSENT}, {LEADER: token}, lease=lease)
    # If a member applied the write but did not respond, the retry at the next member has failed its condition.
    if not is_written and keys.get(LEADER) != token:
        return None
    return Leadership(keys, lease, token, requested_at)
