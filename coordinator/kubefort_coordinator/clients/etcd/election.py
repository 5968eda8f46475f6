"""One leader: whose token stands under a key that ends with his lease."""

from __future__ import annotations

import contextlib
import threading
import time

from kubefort.errors import Unavailable

from kubefort_coordinator.clients.etcd.keyspace import Keyspace

LEADER = "leader"
LEASE_S = 6
"""A dead leader is followed after so long; where etcd elects a leader of its own, it counts from then."""
RENEW_S = 1.0


class Leadership:
    """Kept alive by a thread of its own, which a busy coordinator does not keep up.

    fence   the condition of every write: one who is deposed, and does not know yet, changes nothing
    """

    def __init__(self, keys: Keyspace, lease: int, token: bytes, since: float) -> None:
        self.fence = {LEADER: token}
        self._keys, self._lease, self._until = Keyspace(keys.access, keys.prefix), lease, since + LEASE_S
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._keep, name="lease", daemon=True)
        self._thread.start()

    @property
    def is_held(self) -> bool:
        return not self._over.is_set() and time.monotonic() < self._until

    def resign(self) -> None:
        """Another one may lead at once."""
        self._over.set()
        self._thread.join()

    def _keep(self) -> None:
        while not self._over.wait(RENEW_S) and self.is_held:
            asked = time.monotonic()
            with contextlib.suppress(Unavailable):
                self._until = asked + self._keys.renew(self._lease)
        with contextlib.suppress(Unavailable):
            self._keys.revoke(self._lease)
        self._keys.close()


def campaign(keys: Keyspace, name: str) -> Leadership | None:
    """None where another one leads. Raises Unavailable."""
    if keys.get(LEADER):
        return None
    since, lease = time.monotonic(), keys.grant(LEASE_S)
    token = f"{name} {lease:x}".encode()
    won = keys.write({LEADER: b""}, {LEADER: token}, lease=lease) or keys.get(LEADER) == token
    return Leadership(keys, lease, token, since) if won else None
