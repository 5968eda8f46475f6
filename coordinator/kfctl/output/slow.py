"""Tell a person at a terminal what a command is waiting for, if that takes unusually long."""

import contextlib
import sys
import threading
from collections.abc import Iterator

import click


@contextlib.contextmanager
def note_if_slow(text: str, after_s: float = 3.0) -> Iterator[None]:
    """Print `text` on standard error, if that is a terminal and the block still runs after `after_s`."""
    timer = threading.Timer(after_s, click.echo, (text,), {"err": True})
    if sys.stderr.isatty():
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
