"""Check the names and values of the operator's flags against those that the components accept.

A table lists what `--help` prints from OLDEST to NEWEST. It lacks hidden flags and newer versions, so the
component's binary, if there is one, has the last word on a name that the table does not confirm.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

from kubefort.config.known_flags import NEWEST, TABLE
from kubefort.config.problem import ConfigProblem
from kubefort.config.strict_yaml import child
from kubefort.config.unlisted_flags import HIDDEN, NEWER
from kubefort.kubeadm.addresses import parse_address
from kubefort.kubeadm.flags import LOOPBACKS, items, on_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings.cluster import Cluster, ComponentSettings, arguments, flag_values
from kubefort.model.settings.removed_flags import REMOVED_FLAGS, REMOVED_VALUES
from kubefort.model.versions import OLDEST, parse
from kubefort.system.process import CommandFailed, run

_BOOLEAN = r"[01tTfF]|true|True|TRUE|false|False|FALSE"
_VALUES = {
    "bool": (_BOOLEAN, "true or false"),
    "int": (r"[-+]?(\d[\d_]{0,31}|0[xob][\da-fA-F_]{1,80})", "an integer"),
    "float": (r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", "a number"),
    "duration": (r"[-+]?(0|((\d+\.?\d*|\.\d+)(ns|us|µs|ms|s|m|h))+)", "a duration such as 90s or 24h"),
}
_LISTS = {
    "feature-gates": "feature-gates",
    "enable-admission-plugins": "admission-plugins",
    "disable-admission-plugins": "admission-plugins",
}
_ETCD = {
    # etcd's help gives no types, and the packaged etcd is older than 3.6.
    "int": """election-timeout heartbeat-interval max-learners max-request-bytes max-snapshots max-txn-ops max-wals
        quota-backend-bytes snapshot-count snapshot-catchup-entries""",
    "bool": "auto-tls client-cert-auth enable-pprof peer-auto-tls peer-client-cert-auth pre-vote",
    "duration": "watch-progress-notify-interval warning-unary-request-duration",
    "text": "feature-gates log-format v2-deprecation",
}


class Known(NamedTuple):
    """The type of a flag's value, and the first and last minor version whose help lists the flag."""

    type: str
    first: int = 0
    last: int = NEWEST


@dataclass(frozen=True)
class Doubt:
    """A flag, or an `item` in its list, that the table does not confirm.

    Without a binary to ask, `problem` applies unless the name is `likely` to be valid.
    """

    component: str
    flag: str
    item: str
    problem: ConfigProblem
    likely: bool = False


@cache
def known() -> dict[str, dict[str, Known]]:
    """Return component or list → name → what the table says about the name."""
    found: dict[str, dict[str, Known]] = {}
    for line in TABLE.replace("\n ", " ").splitlines():
        owner, kind, first, last, *names = line.split()
        found.setdefault(owner, {}).update(dict.fromkeys(names, Known(kind, int(first), int(last))))
    found["etcd"] |= {name.removeprefix("experimental-"): each for name, each in found["etcd"].items()}
    found["etcd"] |= {name: Known(kind) for kind, names in _ETCD.items() for name in names.split()}
    return found


def value_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield a problem for each value that the component cannot parse."""
    for component, settings in cluster.components.items():
        checked = on_host(settings, LOOPBACKS[0]) if component in CONTROL_PLANE_COMPONENTS else settings
        for flag, value in arguments(checked.extra_args):
            entry = known().get(component, {}).get(flag)
            if expected := entry and _expected(flag, entry.type, value):
                yield ConfigProblem(_path(component, flag), f'"{value}" is not {expected}')


def _expected(flag: str, kind: str, value: str) -> str:
    """Return what the value should be, or "" if it is well-formed."""
    if flag == "feature-gates":
        valid = all(re.fullmatch(rf"[\w:-]+ *= *({_BOOLEAN})", item) for item in items(value))
        return "" if valid else "a list such as First=true,Second=false"
    if kind == "ip" and value and parse_address(value) is None:
        return "an IP address"
    pattern, expected = _VALUES.get(kind, ("(?s).*", ""))
    return "" if re.fullmatch(pattern, value) else expected


def doubts(cluster: Cluster) -> Iterator[Doubt]:
    """Yield the names that the table does not confirm. A cluster without a version may use those of any version."""
    minor = parse(cluster.kubernetes_version).minor if cluster.kubernetes_version else None
    for component, settings in cluster.components.items():
        for flag, value in settings.extra_args.items():
            if component not in known() or not flag_values(value):
                continue
            listed = items(value) if flag in _LISTS and component != "etcd" else []
            for item in ("", *(each.partition("=")[0].rpartition(":")[2].strip() for each in listed)):
                if doubt := _judge(component, flag, item, minor):
                    yield doubt


def _judge(component: str, flag: str, item: str, minor: int | None) -> Doubt | None:
    name, owner = (item, _LISTS[flag]) if item else (flag.replace("_", "-"), component)
    table = known()[owner]
    removed = REMOVED_VALUES[flag] if item else REMOVED_FLAGS.get(component, {})
    entry = table.get(name)
    what = item or f"--{flag}"

    def doubt(message: str, severity: Literal["error", "warning"] = "error", *, likely: bool = False) -> Doubt:
        return Doubt(component, flag, item, ConfigProblem(_path(component, flag), message, severity), likely)

    if minor is not None and removed.get(name, minor + 1) <= minor:
        return doubt(f"{what} was removed in Kubernetes 1.{removed[name]} or earlier")
    if name in NEWER.get(owner, "").split():
        return doubt(f"{what} needs a newer Kubernetes version", likely=minor is None or minor > NEWEST)
    if name in HIDDEN.get(owner, "").split() or (entry is None and name in removed):
        return doubt(f"{what} is not available in this version", likely=True)
    if entry is None:
        near = "".join(f"; did you mean {match}?" for match in difflib.get_close_matches(name, table, 1, 0.8))
        return doubt(f"{component} does not list {what} in any version from 1.{OLDEST} to 1.{NEWEST}{near}")
    if minor is not None and minor < entry.first:
        return doubt(f"{what} needs Kubernetes 1.{entry.first} or newer")
    if minor is None or entry.last >= min(minor, NEWEST):
        return None
    state = "locked to its default" if item else "deprecated"
    return doubt(f"{what} is {state} or removed since Kubernetes 1.{entry.last + 1}", "warning", likely=bool(item))


async def name_problems(cluster: Cluster, binary: Callable[[str], Path | None], *, strict: bool) -> list[ConfigProblem]:
    """Return a problem for each flag, feature gate or admission plugin that its component does not know.

    Args:
        binary: Returns the path of a component's binary in the cluster's version, if there is one.
        strict: Whether an unlisted name is an error even if the version is newer than the table and has no binary.
    """
    lenient = not strict and parse(cluster.kubernetes_version).minor > NEWEST
    found = []
    for doubt in doubts(cluster):
        # kubelet and kube-proxy check their feature gates only when they start. The API server has the same ones.
        shared = doubt.flag == "feature-gates" and doubt.component not in CONTROL_PLANE_COMPONENTS
        path = binary("kube-apiserver" if shared else doubt.component)
        accepted = await _accepts(path, doubt, cluster.component(doubt.component)) if path else None
        if accepted is None and not doubt.likely:
            found.append(replace(doubt.problem, severity="warning") if lenient else doubt.problem)
        elif accepted is False:
            message = f"rejected by the bundle's {doubt.component}: {doubt.problem.message}"
            found.append(ConfigProblem(doubt.problem.path, message))
    return found


async def _accepts(binary: Path, doubt: Doubt, settings: ComponentSettings) -> bool | None:
    """Ask the binary, which parses its flags in order and exits at --help. Return None if it cannot run here.

    The help omits deprecated and stable feature gates. --version exits later, after the gates have been checked.
    """
    try:
        listing = await run(str(binary), "--help", timeout=20)
        if not doubt.item:
            flag = f"--{doubt.flag}={settings.flag(doubt.flag)}"
            return (await run(str(binary), flag, "--help", timeout=20, check=False)).code == 0
        name = re.compile(rf"\b{re.escape(doubt.item)}\b")
        if doubt.flag != "feature-gates":
            return bool(name.search(listing.stdout + listing.stderr))
        related = (
            argument
            for argument in arguments(settings.extra_args)
            if argument[0] in ("feature-gates", "emulated-version")
        )
        result = await run(str(binary), *(f"--{k}={v}" for k, v in related), "--version", timeout=20, check=False)
        return result.code == 0 or not name.search(result.stdout + result.stderr)
    except (CommandFailed, OSError):
        return None


def _path(component: str, flag: str) -> str:
    return child(f"components.{component}.extraArgs", flag)
