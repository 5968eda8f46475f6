"""User-facing errors.

KubefortError            a message that says what was found, and a hint that says what to run next
├── InvalidInput         a file, flag or message is invalid
├── CommandFailed        a subprocess failed or timed out (kubefort.system.process)
├── Refused              the request is not permitted, or not in the current state
└── Unavailable          a required service does not respond; the caller can retry
"""

from __future__ import annotations


class KubefortError(Exception):
    """An error with a one-sentence message and an optional hint that says how to fix it."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    def __str__(self) -> str:
        return f"{self.message}\n{self.hint}" if self.hint else self.message


class InvalidInput(KubefortError):
    """A file, flag or message is invalid."""


class Refused(KubefortError):
    """The request is not permitted, or not in the current state."""


class Unavailable(KubefortError):
    """A required service does not respond. The caller can retry."""
