"""System calls that the package's Python lacks in `os`, because conda-forge builds it against glibc 2.17."""

import ctypes
import os

_MFD_CLOEXEC = 1
_PIDFD_OPEN = 434  # the same number on amd64 and arm64
_libc = ctypes.CDLL(None, use_errno=True)


def _raise_on_error(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def memfd_create(name: str) -> int:
    """Return the descriptor of a new file that exists only in memory. Raises OSError."""
    return _raise_on_error(_libc.memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process exits. Raises OSError."""
    return _raise_on_error(_libc.syscall(ctypes.c_long(_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0)))


def setns(descriptor: int, kind: int) -> None:
    """Move the calling thread into a namespace. `kind` is a CLONE_NEW* flag. Raises OSError."""
    _raise_on_error(_libc.setns(descriptor, kind))
