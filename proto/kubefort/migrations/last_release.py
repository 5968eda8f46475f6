"""The last release, from which a self-upgrade must work, and to which a host can be rolled back.

When a release is made, point the constants at it, and empty UNKNOWN.
"""

import re
from collections.abc import Iterator

from kubefort.migrations.documents import Data

VERSION = "0.1.0"
COMMIT = "e133b290"
FORMAT = 2

_SPEC = "wire/node-spec."
_SETTINGS = f"{_SPEC}cluster."
_ONLY_ON_COORDINATOR = frozenset({f"{_SETTINGS}patches", f"{_SETTINGS}notifications"})
"""No host gets these settings, so they work with any agent."""
UNKNOWN = _ONLY_ON_COORDINATOR | frozenset(
    {
        f"{_SPEC}defaultsVersion",
        f"{_SPEC}handBack",
        f"{_SETTINGS}denyExternalIPs",
        f"{_SETTINGS}sysctls",
        f"{_SETTINGS}kernelModules",
        f"{_SETTINGS}etcdSnapshots.s3.credentialsFile",
        f"{_SETTINGS}networkPolicies",
        f"{_SETTINGS}nodePools[].sysctls",
        f"{_SETTINGS}nodePools[].kernelModules",
        f"{_SETTINGS}nodePools[].taints[].registrationOnly",
        "files/agent-ledger[].undo[]",  # RestoreSavedSysctl, which follows from `sysctls`
    }
)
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
            for parent in _parents(spec, path.removeprefix(_SPEC)):
                parent.pop(path.rpartition(".")[2], None)


def unknown_settings(settings: Data) -> list[str]:
    """Return the paths, such as `nodePools[].sysctls`, of what these cluster settings use and that release lacks."""
    paths = [
        path.removeprefix(_SETTINGS) for path in sorted(UNKNOWN - _ONLY_ON_COORDINATOR) if path.startswith(_SETTINGS)
    ]
    return [path for path in paths if _is_used(settings, path)]


def _is_used(settings: Data, path: str) -> bool:
    key = path.rpartition(".")[2]
    for parent in _parents(settings, path):
        value = parent.get(key)
        # A map that has only nulls sets nothing.
        is_set = any(item is not None for item in value.values()) if isinstance(value, dict) else bool(value)
        asks_nothing_of_hosts = (path, value) == ("networkPolicies", "ignored")
        if is_set and not asks_nothing_of_hosts:
            return True
    return False


def _parents(data: Data, path: str) -> Iterator[Data]:
    """Yield the objects that can have the field at a path such as `cluster.files[].owner` or `components.*.user`."""
    key, _, rest = path.partition(".")
    if not rest:
        yield data
        return
    if key == "*":
        children = list(data.values())
    elif key.endswith("[]"):
        children = data.get(key.removesuffix("[]"), [])
    else:
        children = [data.get(key)]
    for child in children:
        if child is not None:
            yield from _parents(child, rest)
