"""Logs of components, as an operator asks for them and as their lines travel."""

from __future__ import annotations

from kubefort.model.document import Document


class LogQuery(Document, frozen=True):
    """Which lines of a component's log.

    follow     go on with what is said from now on, also when the component is started anew
    tail       the last so many of those that there are; -1: all
    since      only what was said after that time, seconds since 1970
    previous   only what was said before the component's newest start
    """

    component: str
    follow: bool = False
    tail: int = -1
    since: float = 0.0
    previous: bool = False


class LogLine(Document, frozen=True):
    """`time` in seconds since 1970, by the clock of the host."""

    time: float
    text: str
