"""Find what the host's owner has laid over the settings that the agent writes. No result has a secret value."""

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import yaml
from kubefort.kubeadm.adopted import flags_in
from kubefort.kubeadm.documents import equivalent
from kubefort.kubeadm.kubelet import FIXED_PATHS, FLAG_FIELDS
from kubefort.model.settings.cluster import FlagValue, flag_values

from kubefort_agent.system import processes, unit_files

_SYSCTL_DIRECTORIES = ("lib", "usr/lib", "usr/local/lib", "run", "etc")
"""In rising priority: a file hides the files of the same name in the directories before it (sysctl.d(5))."""
_SYSCTL_ASSIGNMENT = re.compile(r"^[ \t]*-?([][\w./*?-]+)[ \t]*=(.*)$", re.MULTILINE)
_SAME_SYSCTL = {"net.ipv4.conf.all.forwarding": "net.ipv4.ip_forward"}

_FIELDS = {
    **{flag: field for flag, (field, _) in FLAG_FIELDS.items()},
    "anonymous-auth": "authentication.anonymous.enabled",
    "authentication-token-webhook": "authentication.webhook.enabled",
    "client-ca-file": "authentication.x509.clientCAFile",
    "event-qps": "eventRecordQPS",
    "image-gc-high-threshold": "imageGCHighThresholdPercent",
    "image-gc-low-threshold": "imageGCLowThresholdPercent",
    "manifest-url": "staticPodURL",
    "minimum-image-ttl-duration": "imageMinimumGCAge",
    "registry-qps": "registryPullQPS",
    "v": "logging.verbosity",
}
"""The kubelet's flag → its field. Every other flag is spelled like its field."""
_SET_BY_KUBEFORT = ("register-with-taints", "container-runtime-endpoint")
_ADDITIVE = ("feature-gates", "node-labels")
"""The flags whose pairs are merged with earlier ones, instead of replacing them."""
_AMOUNTS = (
    "eviction-hard",
    "eviction-minimum-reclaim",
    "eviction-soft",
    "eviction-soft-grace-period",
    "kube-reserved",
    "system-reserved",
)
"""The flags whose pairs have quantities or durations."""


class SysctlAssignment(NamedTuple):
    """A line of a file that sets kernel parameters. `name` can be a pattern."""

    name: str
    value: str
    file: str


class KubeletProcess(NamedTuple):
    """The running kubelet. Its `arguments` do not include the binary."""

    pid: int
    arguments: list[str]


class _DropInValue(NamedTuple):
    value: object
    file: str


def sysctls(root: Path, agent_file: Path, wanted: Mapping[str, str]) -> Iterator[SysctlAssignment]:
    """Yield the assignments in files after `agent_file` that leave a parameter at another value than `wanted`."""
    later_files = _sysctl_files(root, after=agent_file.name)
    last = {assignment.name: assignment for assignment in _sysctl_assignments(root, later_files)}
    for name, value in wanted.items():
        if name in last and last[name].value != value:
            yield last[name]


def owner_sysctls(root: Path) -> list[str]:
    """Return the glob patterns of the parameters that the owner sets in a file or on the kernel's command line.

    Packages do not count.
    """
    paths = [*_sysctl_files(root), *root.glob("etc/tuned/**/tuned.conf"), root / "etc/ufw/sysctl.conf"]
    patterns = []
    for assignment in _sysctl_assignments(root, paths):
        is_from_package = assignment.file.startswith(("/lib/", "/usr/lib/"))
        if not is_from_package:
            patterns.append(assignment.name)
    command_line = unit_files.read(root, "/proc/cmdline").replace("/", ".")
    return patterns + re.findall(r"\bsysctl[./](\S+?)=", command_line)


def _sysctl_files(root: Path, *, after: str | None = None) -> list[Path]:
    """Return the files in the order of `sysctl --system`: all, or those that follow the drop-in called `after`."""
    drop_ins = {}
    for directory in _SYSCTL_DIRECTORIES:
        for path in (root / directory / "sysctl.d").glob("*.conf"):
            drop_ins[path.name] = path
    paths = [drop_ins[name] for name in sorted(drop_ins) if after is None or name > after]
    return [*paths, root / "etc/sysctl.conf"]


def _sysctl_assignments(root: Path, paths: Sequence[Path]) -> Iterator[SysctlAssignment]:
    """Yield the assignments in these files, with dots in the names and single spaces in the values."""
    for path in paths:
        file = f"/{path.relative_to(root)}"
        for key, value in _SYSCTL_ASSIGNMENT.findall(unit_files.read(root, file)):
            name = key.strip("/").replace("/", ".")
            yield SysctlAssignment(_SAME_SYSCTL.get(name, name), " ".join(value.split()), file)


def command_drop_ins(root: Path, unit: str) -> list[str]:
    """Return the drop-ins that replace the command of a unit."""
    lines = unit_files.lines(unit_files.texts(unit, root))
    return sorted({line.path for line in lines if line.key == "ExecStart" and line.path.endswith(".conf")})


def kubelet_process(root: Path) -> KubeletProcess:
    """Return the kubelet's process. If it is not running, the PID is 0 and there are no arguments."""
    for pid in processes.masters("kubelet", "", root):
        with contextlib.suppress(OSError):
            raw_arguments = processes.command_line(pid, root)[1:]
            # Replace the bytes that are not valid UTF-8.
            arguments = [word.encode(errors="replace").decode() for word in raw_arguments]
            if "--version" not in arguments and "--help" not in arguments:
                return KubeletProcess(pid, arguments)
    return KubeletProcess(pid=0, arguments=[])


def kubelet_files(root: Path, words: Sequence[str]) -> list[str]:
    """Return the file of --config ("" if there is none), and then those of --config-dir in the order of merging."""
    flags = flags_in(words)
    # The last value of a repeated flag counts.
    main_files = flag_values(flags.get("config"))
    paths = [main_files[-1] if main_files else ""]
    directories = flag_values(flags.get("config-dir"))
    if directories and directories[-1]:
        drop_ins = sorted((root / directories[-1].lstrip("/")).rglob("*.conf"))
        paths += [f"/{path.relative_to(root)}" for path in drop_ins]
    return paths


def kubelet(
    root: Path, words: Sequence[str], fields: Mapping[str, object], flags: Mapping[str, FlagValue]
) -> dict[str, str]:
    """Return setting → why it is not in force, for a kubelet that runs with the arguments `words`.

    `fields` and `flags` are what the operator has set. In the result, a setting is the name of a top-level field, or
    a flag with its two dashes. Kubefort's FIXED_PATHS count as flags too.
    """
    actual_flags = {flag: flag_values(value) for flag, value in flags_in(words).items()}
    reasons = _flags_not_in_force(actual_flags, flags)

    reads_other_config = "--config" in reasons
    reads_no_config = "config" not in actual_flags
    if reads_other_config or reads_no_config:
        for setting in ("--config", *fields):
            reasons[setting] = f"the kubelet does not read {FIXED_PATHS['config']}"

    wanted_fields = dict(_leaves(fields))
    for name, drop_in in _drop_in_fields(root, words).items():
        if name in wanted_fields and not _same(drop_in.value, wanted_fields[name]):
            reasons[_top_level(name)] = f"{drop_in.file} overrides the kubelet's {name}"

    operator_flags = {flag.replace("_", "-"): flag_values(value) for flag, value in flags.items()}
    for flag, values in actual_flags.items():
        is_from_host_owner = flag not in _SET_BY_KUBEFORT and values != operator_flags.get(flag)
        if not is_from_host_owner:
            continue
        if field := _overridden_field(flag, values, wanted_fields):
            reasons[_top_level(field)] = f"the kubelet's flag --{flag} overrides its {field}"
    return reasons


def _top_level(field: str) -> str:
    return field.partition(".")[0]


def _flags_not_in_force(
    actual_flags: Mapping[str, Sequence[str]], operator_flags: Mapping[str, FlagValue]
) -> dict[str, str]:
    """Return --FLAG → why, for each of Kubefort's and the operator's flags that has another value.

    A missing flag counts too, unless it is one of Kubefort's FIXED_PATHS. The caller reports a missing --config.
    """
    reasons = {}
    for flag, value in {**FIXED_PATHS, **operator_flags}.items():
        wanted = flag_values(value)
        if not wanted:
            continue
        actual = actual_flags.get(flag.replace("_", "-"), ())
        if not actual:
            if flag not in FIXED_PATHS:
                reasons[f"--{flag}"] = f"the kubelet runs without --{flag}"
        elif not _takes_effect(flag, actual, wanted):
            reasons[f"--{flag}"] = f"the kubelet runs with another value of --{flag}"
    return reasons


def _takes_effect(flag: str, actual: Sequence[str], wanted: Sequence[str]) -> bool:
    """Return whether a flag's `wanted` values count, given all its `actual` ones. The last value usually wins."""
    if flag in _ADDITIVE:
        return _parse_pairs(wanted).items() <= _parse_pairs(actual).items()
    if flag == "hostname-override":
        return actual[-1].lower() == wanted[-1].lower()
    if flag in _AMOUNTS:
        return equivalent(_parse_pairs(actual[-1:]), _parse_pairs(wanted[-1:]))
    return _same(actual[-1], wanted[-1])


def _overridden_field(flag: str, values: Sequence[str], wanted_fields: Mapping[str, object]) -> str | None:
    """Return the dotted name of the first of `wanted_fields` to which a flag gives another value, if any."""
    # Without dashes, dots and case, a flag is spelled like its field: max-pods and maxPods.
    flag_spelling = _FIELDS.get(flag, flag).replace("-", "").replace(".", "").lower()
    for name, wanted in wanted_fields.items():
        map_name, _, map_key = name.partition(".")
        if name.replace(".", "").lower() == flag_spelling:
            is_list = isinstance(wanted, (list, tuple))
            actual = ",".join(values).split(",") if is_list else values[-1]
            if not _same(actual, wanted):
                return name
        elif map_key and map_name.lower() == flag_spelling:
            # The flag sets a whole map, as in --kube-reserved=cpu=1, and the field is one key of it.
            pairs = _parse_pairs(values)
            if flag in _ADDITIVE and map_key not in pairs:  # the field's value stays
                continue
            if not equivalent(pairs.get(map_key), _as_text(wanted)):
                return name
    return None


def _parse_pairs(values: Sequence[str]) -> dict[str, object]:
    """Read a map in flags, as in cpu=1 or memory.available<1Gi."""
    pairs = re.findall(r"([\w./-]+) *[=<]([^,]*)", ",".join(values))
    return {key.strip(): _as_text(value.strip()) for key, value in pairs}


def _same(first: object, second: object) -> bool:
    return equivalent(_as_text(first), _as_text(second))


def _as_text(value: object) -> object:
    """Return a field's value as text, in the form that it would have in a flag."""
    if isinstance(value, (list, tuple)):
        return [_as_text(item) for item in value]
    if isinstance(value, Mapping):
        return {key: _as_text(item) for key, item in value.items()}
    text = str(value).strip("\"'")
    return text.lower() if text.lower() in ("true", "false") else text.rstrip("/")


def _leaves(document: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the dotted name and the value of each field that is set and is not a map."""
    for key, value in document.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{prefix}{key}.")
        elif value is not None:
            yield f"{prefix}{key}", value


def _drop_in_fields(root: Path, words: Sequence[str]) -> dict[str, _DropInValue]:
    """Return dotted name → the last value of each field in the files of the kubelet's --config-dir."""
    fields = {}
    _, *drop_ins = kubelet_files(root, words)
    for file in drop_ins:
        # An invalid file overrides nothing, because the kubelet rejects it.
        with contextlib.suppress(yaml.YAMLError, RecursionError, ValueError, OverflowError):
            document = yaml.safe_load(unit_files.read(root, file))
            if isinstance(document, dict):
                fields.update({name: _DropInValue(value, file) for name, value in _leaves(document)})
    return fields
