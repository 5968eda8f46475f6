"""Find what the host's owner has laid over the settings that the agent writes. No result has a secret value."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import yaml
from kubefort.kubeadm.adopted import flags_in
from kubefort.kubeadm.documents import equivalent
from kubefort.kubeadm.kubelet import FIXED_PATHS, FLAG_FIELDS
from kubefort.model.settings.cluster import FlagValue, flag_values

from kubefort_agent.system import processes, unit_files

_SYSCTL_DIRECTORIES = ("lib", "usr/lib", "usr/local/lib", "run", "etc")
"""In rising priority: a file hides the files of the same name in the directories before it (sysctl.d(5))."""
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
_OF_KUBEFORT = ("register-with-taints", "container-runtime-endpoint")
_ADDITIVE = ("feature-gates", "node-labels")
"""The flags whose pairs are merged with earlier ones, instead of replacing them."""
_AMOUNTS = (
    *("eviction-hard", "eviction-minimum-reclaim", "eviction-soft", "eviction-soft-grace-period"),
    *("kube-reserved", "system-reserved"),
)
"""The flags whose pairs have quantities or durations."""


def sysctls(root: Path, own: Path, wanted: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yield (name, value, file) for each parameter that a file after `own` leaves at another value than `wanted`."""
    last = {name: (value, file) for name, value, file in _sysctl_lines(root, own.name)}
    yield from ((name, *last[name]) for name, value in wanted.items() if name in last and last[name][0] != value)


def sets_sysctl(root: Path, name: str) -> bool:
    """Return whether the owner sets a parameter in a file or on the kernel's command line. Packages do not count."""
    lines = _sysctl_lines(root, more=(*root.glob("etc/tuned/**/tuned.conf"), root / "etc/ufw/sysctl.conf"))
    own = (key for key, _, file in lines if not file.startswith(("/lib/", "/usr/lib/")))
    at_boot = re.findall(r"\bsysctl[./](\S+?)=", unit_files.read(root, "/proc/cmdline").replace("/", "."))
    return any(fnmatchcase(name, each) for each in (*own, *at_boot))


def _sysctl_lines(root: Path, after: str = "", more: Sequence[Path] = ()) -> Iterator[tuple[str, str, str]]:
    """Yield (name or pattern, value, file) in the order of `sysctl --system`, and then from the files in `more`."""
    named = {
        path.name: path for directory in _SYSCTL_DIRECTORIES for path in (root / directory / "sysctl.d").glob("*.conf")
    }
    for path in (*(named[name] for name in sorted(named) if name > after), root / "etc/sysctl.conf", *more):
        file = f"/{path.relative_to(root)}"
        for key, value in re.findall(r"^[ \t]*-?([][\w./*?-]+)[ \t]*=(.*)$", unit_files.read(root, file), re.MULTILINE):
            name = key.strip("/").replace("/", ".")
            yield _SAME_SYSCTL.get(name, name), " ".join(value.split()), file


def command_drop_ins(root: Path, unit: str) -> list[str]:
    """Return the drop-ins that replace the command of a unit."""
    lines = unit_files.lines(unit_files.texts(unit, root))
    return sorted({line.path for line in lines if line.key == "ExecStart" and line.path.endswith(".conf")})


def kubelet_process(root: Path) -> tuple[int, list[str]]:
    """Return the kubelet's PID and its arguments without the binary, or (0, []) if it is not running."""
    for pid in processes.masters("kubelet", "", root):
        with contextlib.suppress(OSError):
            words = [word.encode(errors="replace").decode() for word in processes.command_line(pid, root)[1:]]
            if not {"--version", "--help"} & set(words):
                return pid, words
    return 0, []


def kubelet_files(root: Path, words: Sequence[str]) -> list[str]:
    """Return the file of --config ("" if there is none), and then those of --config-dir in the order of merging."""
    flags = flags_in(words)
    main, directory = (("", *flag_values(flags.get(name)))[-1] for name in ("config", "config-dir"))
    found = sorted((root / directory.lstrip("/")).rglob("*.conf")) if directory else []
    return [main, *(f"/{each.relative_to(root)}" for each in found)]


def kubelet(
    root: Path, words: Sequence[str], fields: Mapping[str, object], flags: Mapping[str, FlagValue]
) -> dict[str, str]:
    """Return setting → why a kubelet with the arguments `words` does not have it.

    The settings are the operator's `fields`, and `flags` and FIXED_PATHS with their two dashes.
    """
    given = {flag: flag_values(value) for flag, value in flags_in(words).items()}
    found = {}
    for flag, value in {**FIXED_PATHS, **flags}.items():
        wanted = flag_values(value)
        actual = given.get(flag.replace("_", "-"), ())
        if not actual and wanted and flag not in FIXED_PATHS:
            found[f"--{flag}"] = f"the kubelet runs without --{flag}"
        elif actual and wanted and not _ends_with(flag, actual, wanted):
            found[f"--{flag}"] = f"the kubelet runs with another value of --{flag}"
    if "--config" in found or "config" not in given:
        found |= dict.fromkeys(("--config", *fields), f"the kubelet does not read {FIXED_PATHS['config']}")
    leaves = dict(_leaves(fields))
    for name, (value_in_file, file) in _drop_in_fields(root, words).items():
        if name in leaves and not _same(value_in_file, leaves[name]):
            found[name.partition(".")[0]] = f"{file} overrides the kubelet's {name}"
    own = {flag.replace("_", "-"): flag_values(value) for flag, value in flags.items()}
    for flag, values in given.items():
        is_own = flag in _OF_KUBEFORT or values == own.get(flag)
        if not is_own and (field := _overridden(flag, values, leaves)):
            found[field.partition(".")[0]] = f"the kubelet's flag --{flag} overrides its {field}"
    return found


def _ends_with(flag: str, actual: Sequence[str], wanted: Sequence[str]) -> bool:
    if flag in _ADDITIVE:
        return _pairs(wanted).items() <= _pairs(actual).items()
    if flag == "hostname-override":
        return actual[-1].lower() == wanted[-1].lower()
    if flag in _AMOUNTS:
        return equivalent(_pairs(actual[-1:]), _pairs(wanted[-1:]))
    return _same(actual[-1], wanted[-1])


def _overridden(flag: str, values: Sequence[str], leaves: Mapping[str, object]) -> str:
    """Return the operator's field to which a flag gives another value, or ""."""
    spelled = _FIELDS.get(flag, flag).replace("-", "").replace(".", "").lower()
    for name, value in leaves.items():
        field, _, key = name.partition(".")
        if name.replace(".", "").lower() == spelled:
            is_list = isinstance(value, (list, tuple))
            if not _same(",".join(values).split(",") if is_list else values[-1], value):
                return name
        elif key and field.lower() == spelled:
            kept = _plain(value) if flag in _ADDITIVE else None
            if not equivalent(_pairs(values).get(key, kept), _plain(value)):
                return name
    return ""


def _pairs(values: Sequence[str]) -> dict[str, object]:
    """Read a map in flags, as in cpu=1 or memory.available<1Gi."""
    pairs = re.findall(r"([\w./-]+) *[=<]([^,]*)", ",".join(values))
    return {key.strip(): _plain(value.strip()) for key, value in pairs}


def _same(first: object, second: object) -> bool:
    return equivalent(_plain(first), _plain(second))


def _plain(value: object) -> object:
    """Return a field's value as text, in the form that it would have in a flag."""
    if isinstance(value, (list, tuple)):
        return [_plain(each) for each in value]
    if isinstance(value, Mapping):
        return {key: _plain(each) for key, each in value.items()}
    text = str(value).strip("\"'")
    return text.lower() if text.lower() in ("true", "false") else text.rstrip("/")


def _leaves(document: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in document.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{prefix}{key}.")
        elif value is not None:
            yield f"{prefix}{key}", value


def _drop_in_fields(root: Path, words: Sequence[str]) -> dict[str, tuple[object, str]]:
    """Return field → its last value in the kubelet's --config-dir, and the file. The kubelet rejects invalid files."""
    found: dict[str, tuple[object, str]] = {}
    for file in kubelet_files(root, words)[1:]:
        with contextlib.suppress(yaml.YAMLError, RecursionError, ValueError, OverflowError):
            if isinstance(document := yaml.safe_load(unit_files.read(root, file)), dict):
                found |= {name: (value, file) for name, value in _leaves(document)}
    return found
