"""The last release, from which a self-upgrade must work, and to which a host can be rolled back.

When a release is made, point the constants at it, and empty UNKNOWN.
"""

import re

from kubefort.migrations.documents import Data

VERSION = "0.1.0"
COMMIT = "e133b290"
FORMAT = 2

_SPEC = "wire/node-spec."
UNKNOWN = frozenset({f"{_SPEC}defaultsVersion"})
"""What the agent of that release cannot read, as `make lint` names it.

`for_its_agent` removes those in a spec. A new value in one of the agent's own files must follow only from these.
"""


def is_at_most(version: str) -> bool:
    """Return whether a version of Kubefort is that release or an earlier one. An invalid version is neither."""
    numbers = _numbers(version)
    return bool(numbers) and numbers <= _numbers(VERSION)


def is_its_package(file_name: str) -> bool:
    """Return whether a file such as kubefort_0.1.0_amd64.deb or kubefort-0.1.0-1.x86_64.rpm is at most that release."""
    return is_at_most(file_name.removeprefix("kubefort")[1:])


def _numbers(version: str) -> tuple[int, ...]:
    match = re.match(r"([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})", version)
    return tuple(map(int, match.groups())) if match else ()


def for_its_agent(spec: Data) -> None:
    """Remove from a spec what the agent of that release cannot read."""
    for path in UNKNOWN:
        if path.startswith(_SPEC):
            _remove(spec, path.removeprefix(_SPEC))


def _remove(data: Data, path: str) -> None:
    """Remove the field at a path such as `cluster.files[].owner` or `cluster.components.*.user`."""
    key, _, rest = path.partition(".")
    if not rest:
        data.pop(key, None)
        return
    if key == "*":
        children = list(data.values())
    elif key.endswith("[]"):
        children = data.get(key.removesuffix("[]"), [])
    else:
        children = [data.get(key)]
    for child in children:
        if child is not None:
            _remove(child, rest)
