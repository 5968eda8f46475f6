"""Keep a coordinator from probing the made-up addresses of its hosts, which may be those of real machines.

`python -m tests.support.coordinator.offline ARGUMENTS` runs kubefort-coordinator in this way.
"""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kubefort_coordinator.main import main


@contextlib.contextmanager
def only_loopback() -> Iterator[None]:
    """Have `asyncio.open_connection` time out at once, unless it connects to this machine."""
    real = asyncio.open_connection

    async def open_connection(host: str | None = None, port: int | None = None, **options: Any) -> Any:
        if host is not None and not host.startswith(("127.", "::1", "localhost")):
            raise TimeoutError
        return await real(host, port, **options)

    with patch("asyncio.open_connection", open_connection):
        yield


if __name__ == "__main__":
    with only_loopback():
        main()
