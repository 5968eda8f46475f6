"""Warnings that a client can cause at will, limited so that they cannot fill the journal or hide other entries."""

import collections
import time
from collections.abc import Callable
from typing import Any

WINDOW_S = 60.0
PER_SOURCE = 10
IN_TOTAL = 100


class SampledLog:
    """Logs up to PER_SOURCE warnings a minute for each source, and IN_TOTAL for all.

    The next warning that is logged says in `omitted` how many were not.
    """

    def __init__(self, logger: Any, clock: Callable[[], float] = time.monotonic) -> None:
        self._logger = logger
        self._clock = clock
        self._window_start = clock()
        self._logged: collections.Counter[str] = collections.Counter()
        self._omitted = 0

    def warning(self, message: str, source: str, **fields: object) -> None:
        if self._clock() - self._window_start >= WINDOW_S:
            self._window_start = self._clock()
            self._logged.clear()
        if self._logged[source] >= PER_SOURCE or self._logged.total() >= IN_TOTAL:
            self._omitted += 1
            return
        self._logged[source] += 1
        if self._omitted:
            fields["omitted"] = self._omitted
        self._logger.warning(message, source=source, **fields)
        self._omitted = 0
