"""Check the names and values of the operator's flags against those that the components accept.

A table lists what `--help` prints from OLDEST to NEWEST. It lacks hidden flags and newer versions, so the
component's binary, if there is one, has the last word on a name that the table does not confirm.
"""

import difflib
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

from kubefort.config.known_flags import NEWEST, TABLE
from kubefort.config.problem import ConfigProblem, Severity
from kubefort.config.strict_yaml import flag_path
from kubefort.config.unlisted_flags import HIDDEN, NEWER
from kubefort.kubeadm.addresses import parse_address
from kubefort.kubeadm.flags import LOOPBACKS, items, on_host
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.settings.cluster import Cluster, ComponentSettings, FlagValue, arguments, flag_values
from kubefort.model.settings.removed_flags import REMOVED_FLAGS, REMOVED_VALUES, is_removed, kubelet_only
from kubefort.model.versions import OLDEST, parse
from kubefort.system.process import CommandFailed, Output, run

_TIMEOUT_S = 20
_BOOLEAN = r"[01tTfF]|true|True|TRUE|false|False|FALSE"
_VALUE_FORMATS = {
    # type → the pattern of its values, and their description
    "bool": (_BOOLEAN, "true or false"),
    "int": (r"[-+]?(\d[\d_]{0,31}|0[xob][\da-fA-F_]{1,80})", "an integer"),
    "float": (r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", "a number"),
    "duration": (r"[-+]?(0|((\d+\.?\d*|\.\d+)(ns|us|µs|ms|s|m|h))+)", "a duration such as 90s or 24h"),
}
_LIST_FLAGS = {
    # flag that takes a list → the section of the table that has the names of its items
    "feature-gates": "feature-gates",
    "enable-admission-plugins": "admission-plugins",
    "disable-admission-plugins": "admission-plugins",
}
_ETCD_FLAG_TYPES = {
    # etcd's help gives no types, and the packaged etcd is older than 3.6.
    "int": """election-timeout heartbeat-interval max-learners max-request-bytes max-snapshots max-txn-ops max-wals
        quota-backend-bytes snapshot-count snapshot-catchup-entries""",
    "bool": "auto-tls client-cert-auth enable-pprof peer-auto-tls peer-client-cert-auth pre-vote",
    "duration": "watch-progress-notify-interval warning-unary-request-duration",
    "text": "feature-gates log-format v2-deprecation",
}


class _ListedName(NamedTuple):
    """The type of a flag's value, and the first and last minor version whose help lists the flag."""

    type: str
    first_minor: int = 0
    last_minor: int = NEWEST


@dataclass(frozen=True)
class UnconfirmedName:
    """A flag, or an item in a flag's list, that the table does not confirm for the cluster's version.

    Attributes:
        item: The feature gate or admission plugin, or None if the flag itself is unconfirmed.
        problem: What to report if the name is not valid.
        is_likely_valid: Whether to accept the name if there is no binary to ask.
    """

    component: str
    flag: str
    item: str | None
    problem: ConfigProblem
    is_likely_valid: bool = False


@cache
def _listed_names() -> dict[str, dict[str, _ListedName]]:
    """Parse the table into section (a component or a kind of list item) → name → entry."""
    sections: dict[str, dict[str, _ListedName]] = {}
    # A line that starts with a space continues the previous one.
    for line in TABLE.replace("\n ", " ").splitlines():
        section, value_type, first_minor, last_minor, *names = line.split()
        entry = _ListedName(value_type, int(first_minor), int(last_minor))
        sections.setdefault(section, {}).update(dict.fromkeys(names, entry))

    # A newer etcd has the experimental flags without their prefix.
    etcd = sections["etcd"]
    etcd.update({name.removeprefix("experimental-"): entry for name, entry in etcd.items()})
    for value_type, flags in _ETCD_FLAG_TYPES.items():
        etcd.update(dict.fromkeys(flags.split(), _ListedName(value_type)))
    return sections


def value_problems(cluster: Cluster) -> Iterator[ConfigProblem]:
    """Yield a problem for each value that the component cannot parse."""
    for component, settings in cluster.components.items():
        extra_args = settings.extra_args
        if component in CONTROL_PLANE_COMPONENTS:
            # Any address can stand in for the placeholder of the host's address.
            extra_args = on_host(settings, LOOPBACKS[0]).extra_args
        for flag, value in arguments(extra_args):
            entry = _listed_names().get(component, {}).get(flag)
            if entry is None:
                continue
            if expected := _violated_format(flag, entry.type, value):
                yield ConfigProblem(flag_path(component, flag), f'"{value}" is not {expected}')
    for index, settings_of_pool in enumerate(pool_settings(cluster)):
        yield from _in_pool(index, value_problems(settings_of_pool))


def pool_settings(cluster: Cluster) -> list[Cluster]:
    """Return for each node pool, in order, a cluster that has only the pool's kubelet settings."""
    return [kubelet_only(pool.own_kubelet, cluster.kubernetes_version) for pool in cluster.node_pools]


def _in_pool(index: int, problems: Iterable[ConfigProblem]) -> Iterator[ConfigProblem]:
    """Yield the problems of one of `pool_settings` with the cluster.yaml paths of that pool."""
    for problem in problems:
        path = problem.path.replace("components.kubelet.extraArgs", f"nodePools[{index}].kubeletExtraArgs")
        yield replace(problem, path=path)


def _violated_format(flag: str, value_type: str, value: str) -> str | None:
    """Describe the format that the value should have, or return None if it is well-formed."""
    if flag == "feature-gates":
        is_valid = all(re.fullmatch(rf"[\w:-]+ *= *({_BOOLEAN})", item) for item in items(value))
        return None if is_valid else "a list such as First=true,Second=false"
    if value_type == "ip" and value and parse_address(value) is None:
        return "an IP address"
    if value_type not in _VALUE_FORMATS:
        return None
    pattern, description = _VALUE_FORMATS[value_type]
    return None if re.fullmatch(pattern, value) else description


def unconfirmed_names(cluster: Cluster) -> Iterator[UnconfirmedName]:
    """Yield the names that the table does not confirm. A cluster without a version may use those of any version."""
    minor = parse(cluster.kubernetes_version).minor if cluster.kubernetes_version else None
    for component, settings in cluster.components.items():
        for flag, value in settings.extra_args.items():
            # A flag without values only removes a default, so the component never sees its name.
            if component not in _listed_names() or not flag_values(value):
                continue
            if unconfirmed := _look_up(component, flag, item=None, minor=minor):
                yield unconfirmed
            for item in _item_names(component, flag, value):
                if unconfirmed := _look_up(component, flag, item=item, minor=minor):
                    yield unconfirmed


def _item_names(component: str, flag: str, value: FlagValue) -> list[str]:
    """Return the names of the feature gates or admission plugins in a flag. The table lacks etcd's feature gates."""
    if flag not in _LIST_FLAGS or component == "etcd":
        return []
    names = []
    for item in items(value):
        # An item has the form [component:]Name[=value].
        qualified_name = item.partition("=")[0]
        names.append(qualified_name.rpartition(":")[2].strip())
    return names


def _look_up(component: str, flag: str, *, item: str | None, minor: int | None) -> UnconfirmedName | None:
    """Look up a flag or, if given, an `item` of its list. Return None if the table confirms it for this version.

    `minor` is the minor version of Kubernetes. If it is None, any version may confirm the name.
    """
    if item:
        name = item
        section = _LIST_FLAGS[flag]
        removed_in = REMOVED_VALUES[flag]
    else:
        name = flag.replace("_", "-")
        section = component
        removed_in = REMOVED_FLAGS.get(component, {})
    entry = _listed_names()[section].get(name)
    label = item or f"--{flag}"

    def unconfirmed(message: str, severity: Severity = "error", *, is_likely_valid: bool = False) -> UnconfirmedName:
        problem = ConfigProblem(flag_path(component, flag), message, severity)
        return UnconfirmedName(component, flag, item, problem, is_likely_valid)

    if minor is not None and is_removed(name, removed_in, minor):
        return unconfirmed(f"{label} was removed in Kubernetes 1.{removed_in[name]} or earlier")
    if name in NEWER.get(section, "").split():
        may_be_new_enough = minor is None or minor > NEWEST
        return unconfirmed(f"{label} needs a newer Kubernetes version", is_likely_valid=may_be_new_enough)
    # A name that a later version removes still exists, even if no help lists it.
    is_hidden = name in HIDDEN.get(section, "").split() or (entry is None and name in removed_in)
    if is_hidden:
        # The name is accepted, and this message is shown only if the component's binary rejects it.
        return unconfirmed(f"{label} is not available in this version", is_likely_valid=True)
    if entry is None:
        suggestion = _suggest_name(name, section)
        return unconfirmed(
            f"{component} does not list {label} in any version from 1.{OLDEST} to 1.{NEWEST}{suggestion}"
        )
    if minor is None:
        return None
    if minor < entry.first_minor:
        return unconfirmed(f"{label} needs Kubernetes 1.{entry.first_minor} or newer")
    # The table ends at NEWEST, so a newer cluster is judged as that version.
    is_no_longer_listed = min(minor, NEWEST) > entry.last_minor
    if is_no_longer_listed:
        # The help omits a feature gate once it is stable, but the component still accepts it.
        state = "locked to its default" if item else "deprecated"
        message = f"{label} is {state} or removed since Kubernetes 1.{entry.last_minor + 1}"
        return unconfirmed(message, "warning", is_likely_valid=bool(item))
    return None


def _suggest_name(name: str, section: str) -> str:
    """Return the end of a message that suggests a similar name from the table. It is empty if there is none."""
    similar = difflib.get_close_matches(name, _listed_names()[section], n=1, cutoff=0.8)
    return f"; did you mean {similar[0]}?" if similar else ""


async def name_problems(cluster: Cluster, binary: Callable[[str], Path | None], *, strict: bool) -> list[ConfigProblem]:
    """Return a problem for each flag, feature gate or admission plugin that its component does not know.

    Args:
        binary: Returns the path of a component's binary in the cluster's version, if there is one.
        strict: Whether an unlisted name is an error even if the version is newer than the table and has no binary.
    """
    only_warn = not strict and parse(cluster.kubernetes_version).minor > NEWEST
    problems = []
    for name in unconfirmed_names(cluster):
        path = binary(_component_to_ask(name))
        is_accepted = await _ask_binary(path, name, cluster.component(name.component)) if path else None
        if is_accepted is None:
            # No binary has answered, so the table decides.
            if not name.is_likely_valid:
                problems.append(replace(name.problem, severity="warning") if only_warn else name.problem)
        elif not is_accepted:
            message = f"rejected by the bundle's {name.component}: {name.problem.message}"
            problems.append(ConfigProblem(name.problem.path, message))
    for index, settings_of_pool in enumerate(pool_settings(cluster)):
        problems += _in_pool(index, await name_problems(settings_of_pool, binary, strict=strict))
    return problems


def _component_to_ask(name: UnconfirmedName) -> str:
    # kubelet and kube-proxy check their feature gates only when they start. The API server has the same ones.
    if name.flag == "feature-gates" and name.component not in CONTROL_PLANE_COMPONENTS:
        return "kube-apiserver"
    return name.component


async def _ask_binary(binary: Path, name: UnconfirmedName, settings: ComponentSettings) -> bool | None:
    """Return whether the binary accepts the name, or None if the binary cannot run here."""
    try:
        help_text = await run(str(binary), "--help", timeout=_TIMEOUT_S)
        if not name.item:
            # The binary parses its flags in order, so it rejects an unknown one before it exits at --help.
            argument = f"--{name.flag}={settings.flag(name.flag)}"
            result = await run(str(binary), argument, "--help", timeout=_TIMEOUT_S, check=False)
            return result.code == 0
        if name.flag == "feature-gates":
            return await _accepts_feature_gate(binary, name.item, settings)
        return _mentions(help_text, name.item)
    except CommandFailed, OSError:
        return None


async def _accepts_feature_gate(binary: Path, gate: str, settings: ComponentSettings) -> bool:
    """Try a feature gate with --version, which exits only after the gates have been checked.

    The help is of no use here, because it omits deprecated and stable feature gates.
    """
    gate_arguments = [
        f"--{flag}={value}"
        for flag, value in arguments(settings.extra_args)
        if flag in ("feature-gates", "emulated-version")
    ]
    result = await run(str(binary), *gate_arguments, "--version", timeout=_TIMEOUT_S, check=False)
    # A failure that does not mention this gate is caused by another one.
    return result.code == 0 or not _mentions(result, gate)


def _mentions(output: Output, word: str) -> bool:
    return re.search(rf"\b{re.escape(word)}\b", output.stdout + output.stderr) is not None
