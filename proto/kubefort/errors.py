"""User-facing errors.

KubefortError            a message that says what was found, and a hint that says what to run next
├── InvalidInput         a file, flag or message is invalid
├── CommandFailed        a subprocess failed or timed out (kubefort.system.process)
├── Refused              the request is not permitted, or not in the current state
└── Unavailable          a required service does not respond; the caller can retry
    └── TimedOut         it may only be slow
"""

import errno
import os

_CONNECT_ERRORS = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT)

MALFORMED = (ValueError, LookupError, TypeError, AttributeError, RecursionError, OverflowError)
"""What parsing a document and looking into it can raise, besides the parser's own errors."""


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


class TimedOut(Unavailable):
    """A service did not answer in time, or said that it is overloaded. That does not show that it is down."""


def describe(error: BaseException) -> str:
    """Return an exception as text for people. The text is never empty, and never holds a Python repr."""
    error = _underlying_os_error(error) or error
    if isinstance(error, OSError) and error.strerror:
        text = error.strerror
        # asyncio puts a tuple with the address into the text of a failed connection.
        if error.errno is not None and error.errno in _CONNECT_ERRORS:
            text = os.strerror(error.errno)
        return f"{error.filename}: {text}" if error.filename else text
    prints_as_tuple = len(error.args) > 1 and type(error).__str__ is BaseException.__str__
    if prints_as_tuple:
        return ": ".join(map(str, error.args))
    if text := str(error):
        return text
    return "timed out" if isinstance(error, TimeoutError) else type(error).__name__


def _underlying_os_error(error: BaseException) -> OSError | None:
    """Return the innermost OSError in a chain of wrapped exceptions, or None. The search ends at a KubefortError.

    HTTP libraries wrap the system's error several times, and put its repr into their own text.
    """
    os_error = None
    current: BaseException | None = error
    while current is not None and not isinstance(current, KubefortError):
        if isinstance(current, OSError):
            os_error = current
        wrapped = [argument for argument in current.args if isinstance(argument, BaseException)]
        current = wrapped[0] if wrapped else current.__cause__
    return os_error


def describe_bug(error: BaseException) -> str:
    """Return an exception that no code expected as text. Its type is useful in a bug report."""
    return f"internal error ({type(error).__name__}): {describe(error)}"
