"""Tell whether a file exists, and of which type it is, without mistaking a failing disk for a missing file.

The methods of `pathlib.Path` with these names return False for every error. A caller would then replace a key that it
cannot read at the moment. The functions here raise OSError if they cannot find out, such as for EIO or EACCES.
"""

import errno
import stat
from pathlib import Path

_MISSING = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether `path` exists. A symbolic link exists if its target does."""
    return _mode(path) is not None


def is_taken(path: Path) -> bool:
    """Return whether anything has this name, even a symbolic link whose target is missing."""
    return _mode(path, follow_symlinks=False) is not None


def is_visible(path: Path) -> bool:
    """Return whether `path` exists in a directory that this user may search. Never use it to guard a write."""
    try:
        return exists(path)
    except PermissionError:
        return False


def is_file(path: Path) -> bool:
    """Return whether `path` is a regular file, or a symbolic link to one."""
    mode = _mode(path)
    return mode is not None and stat.S_ISREG(mode)


def is_dir(path: Path) -> bool:
    """Return whether `path` is a directory, or a symbolic link to one."""
    mode = _mode(path)
    return mode is not None and stat.S_ISDIR(mode)


def is_symlink(path: Path) -> bool:
    """Return whether `path` is a symbolic link, even one whose target is missing."""
    mode = _mode(path, follow_symlinks=False)
    return mode is not None and stat.S_ISLNK(mode)


def _mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    """Return the mode of a file, or None if there is no such file."""
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has a null byte in its name
        return None
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise
