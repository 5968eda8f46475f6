"""Log to standard error: one line per entry with a journald priority prefix under systemd, otherwise plain text."""

import logging
import os
import sys
from collections.abc import MutableMapping
from typing import Any

# structlog imports rich if it is installed. That slows every start, for tracebacks in colours that the journal drops.
_hides_rich = "rich" not in sys.modules
if _hides_rich:
    sys.modules["rich"] = None  # type: ignore[assignment]
import structlog  # noqa: E402

if _hides_rich:
    del sys.modules["rich"]

_PRIORITY = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""Log level → syslog priority. journald reads it from a prefix such as <6>; see sd-daemon(3)."""
_NOTICE = 5


def _render_for_journald(_: Any, __: str, event: MutableMapping[str, Any]) -> str:
    level = str(event.pop("level", "info"))
    message = str(event.pop("event", ""))
    fields = " ".join(f"{key}={value!r}" for key, value in event.items())
    text = f"{message} {fields}".strip().replace("\n", "\\n")
    priority = _PRIORITY.get(level, _PRIORITY["info"])
    return f"<{priority}>{text}"


def setup(level: str = "info") -> None:
    """Configure structlog. Call this once at startup."""
    under_systemd = "JOURNAL_STREAM" in os.environ
    processors: list[Any] = [structlog.contextvars.merge_contextvars, structlog.processors.add_log_level]
    if under_systemd:
        processors.append(_render_for_journald)
    else:
        processors += [structlog.processors.TimeStamper(fmt="iso"), structlog.dev.ConsoleRenderer(colors=False)]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(getattr(logging, level.upper())),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )


def get(name: str) -> Any:
    """Return a logger that adds `part=name` to its entries."""
    return structlog.get_logger(part=name)


def verbatim(line: str) -> None:
    """Log one line as it is, whatever the log level, so that tools can parse the journal's message."""
    sys.stderr.write(f"<{_NOTICE}>{line}\n" if "JOURNAL_STREAM" in os.environ else f"{line}\n")
    sys.stderr.flush()
