"""The comment that tells the reader of a file that Kubefort manages it.

The header is not part of a file's content: no comparison and no digest includes it, so it never restarts anything.
"""

from pathlib import Path

_SUFFIXES = (".cfg", ".conf", ".env", ".network", ".service", ".toml", ".yaml")
"""The formats in which a line that starts with "#" is a comment."""
_KUBEADM_FLAGS = "kubeadm-flags.env"
"""`kubeadm upgrade` rejects this file unless it starts with its variable (ReadKubeletDynamicEnvFile)."""

# Do not reword: a file with an earlier wording would count as edited, and its component would be restarted.
_TEXT = """\
# Kubefort manages {path}, and restores its own settings in it after an edit.
# To change a setting, run `kfctl config edit`. To try an edit first, run `kfctl node pause HOST`.
"""


def is_allowed_in(path: Path) -> bool:
    """Return whether all readers of the file at this path on a host accept a header."""
    return path.suffix in _SUFFIXES and path.name != _KUBEADM_FLAGS


def of(path: Path) -> bytes:
    """Return the header. It names the path, so that it stays true in a copy, such as one of admin.conf."""
    return _TEXT.format(path=path).encode()


def removed(path: Path, content: bytes) -> bytes:
    """Return the content of the file at this path without its header, if it has one."""
    return content.removeprefix(of(path))
