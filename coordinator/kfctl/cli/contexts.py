"""Choose the configuration that a command uses: a context, a file, or that of this host's own cluster.

A context is a named configuration, ~/.config/kubefort/NAME.json. The first rule that applies decides:

1. The flag --context or --kfctl-config.
2. The variable KUBEFORT_CONTEXT or KUBEFORT_CONFIG.
3. For root on a host of a cluster, and for a command that changes the local host, /etc/kubefort/kfctl.json.
4. The only context. With several, kfctl does not guess.

A standalone kfctl, which is that of the wheel, treats every cluster as remote, and refuses to act on the local host.
"""

import contextlib
import importlib.util
import os
import re
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import NamedTuple
lazy import json

from kubefort.errors import MALFORMED, InvalidInput, KubefortError, Refused, Unavailable
from kubefort.system import file_status, paths
lazy from kubefort.pki import fleet_ca
lazy from kubefort.system import user_files

CONTEXT_VARIABLE = "KUBEFORT_CONTEXT"
FILE_VARIABLE = "KUBEFORT_CONFIG"
FIRST_NAME = "default"
"""The name of a machine's first context, if the operator gives none."""
KEY_SUFFIX = ".key"
"""Follows the name of a configuration in that of its private key, until an admin has signed the request."""

WITHOUT_CLUSTER = frozenset(
    {"bundle create", "completion", "config print-defaults", "config schema", "config validate", "verify"}
)
"""The commands that use no configuration."""
ON_THIS_HOST = frozenset({"adopt", "coordinator take-over", "init", "join", "reset"})
"""The commands that always act on the local host, and so never use a context."""
WHERE_TO_RUN = {
    "adopt": "a control-plane host of the kubeadm cluster",
    "coordinator take-over": "the control-plane host that `kfctl doctor` names",
    "init": "the first control-plane host",
    "join": "the host that is to join",
    "reset": "the host that you want to clean up",
    "restore BACKUP": "a surviving control-plane host or, if there is none, on a new host",
    "support-bundle --local": "each host that you want to examine",
}
"""Each command of ON_THIS_HOST, and each other one that its arguments make local → the host to run it on."""
FOR_NEW_ACCESS = frozenset({"operator accept", "operator request"})
"""The commands that create a configuration."""

_SUFFIX = ".json"
# No upper case, because the file system of a Mac ignores case.
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
CHOOSE_HINT = f"run `kfctl --context NAME COMMAND`, or set {CONTEXT_VARIABLE}"


class ConfigFlags(NamedTuple):
    """The values of --context and --kfctl-config. None means that the flag was not passed."""

    context: str | None = None
    file: Path | None = None


class ChosenConfig(NamedTuple):
    """The configuration that a command uses.

    Attributes:
        context: The name of the context, or None for any other file.
        is_remote: The files, services and disks of this machine say nothing about the cluster.
        is_one_of_several: kfctl could also reach another cluster from here, so the output must say which one it means.
    """

    path: Path
    context: str | None = None
    is_remote: bool = False
    is_one_of_several: bool = False

    @property
    def label(self) -> str:
        """The cluster's name in messages."""
        if self.context is not None:
            return self.context
        if self.path == paths.OPERATOR_CONFIG:
            return f"{self.path} (this host's own)"
        return str(self.path)

    @property
    def flag(self) -> tuple[str, ...]:
        """The arguments that make another command use the same cluster, or () if it needs none."""
        if not self.is_one_of_several:
            return ()
        if self.context is not None:
            return ("--context", self.context)
        is_default = self.path == paths.OPERATOR_CONFIG and _is_root_on_cluster_host() and not any(_variables())
        return () if is_default else ("--kfctl-config", str(self.path))


_CHOSEN: ContextVar[ChosenConfig | None] = ContextVar("chosen_config", default=None)


@contextlib.contextmanager
def using(chosen: ChosenConfig | None) -> Iterator[None]:
    """Make `chosen` the configuration of the running command."""
    token = _CHOSEN.set(chosen)
    try:
        yield
    finally:
        _CHOSEN.reset(token)


def current() -> ChosenConfig | None:
    """Return the configuration of the running command, or None if it uses none."""
    return _CHOSEN.get()


def is_remote() -> bool:
    """Return whether the running command must ignore this machine's state, which may be another cluster's."""
    chosen = current()
    return chosen is not None and chosen.is_remote


def is_standalone() -> bool:
    """Return whether this kfctl was installed from the wheel, which has neither the agent nor the coordinator."""
    return importlib.util.find_spec("kubefort_agent") is None


def directory() -> Path:
    """Return the directory of the contexts."""
    return _user_directory("XDG_CONFIG_HOME", "~/.config")


def cache_directory() -> Path:
    """Return the directory for this user's downloads."""
    return _user_directory("XDG_CACHE_HOME", "~/.cache")


def _user_directory(variable: str, default: str) -> Path:
    """Return Kubefort's part of a base directory. As the XDG specification says, a relative one is ignored."""
    base = os.environ.get(variable, "")
    if not os.path.isabs(base):
        base = os.path.expanduser(default)
    return Path(base, "kubefort").absolute()


def names() -> list[str]:
    """Return the sorted names of this user's contexts."""
    return _names_with(_SUFFIX)


def choose(flags: ConfigFlags, command: str, parameters: Mapping[str, object]) -> ChosenConfig | None:
    """Return the configuration for a command, such as "node drain", or None if it needs none. Raises KubefortError."""
    if command in WITHOUT_CLUSTER or (command == "version" and parameters["only_client"]):
        return None
    if command == "version" and _requested_path(flags) is None and path_without_flags() is None:
        return None  # kfctl's own version needs no cluster
    if command in FOR_NEW_ACCESS:
        return _for_new_access(flags)
    if command in ON_THIS_HOST:
        return _for_this_host(flags, command)
    if command == "support-bundle" and parameters["local"]:
        return _for_this_host(flags, "support-bundle --local")
    if command == "restore" and parameters["source"]:
        return _for_this_host(flags, "restore BACKUP")
    return _for_cluster(flags)


def path_without_flags() -> Path | None:
    """Return the file that a command without --context or --kfctl-config uses, or None if it refuses to choose."""
    try:
        return _requested_path(ConfigFlags()) or _default_path(names())
    except InvalidInput:
        return None


def require_local(command: str) -> None:
    """Raise Refused for a remote cluster or a standalone kfctl, because `command` acts on the local host."""
    if is_standalone():
        raise _standalone_refusal(command)
    chosen = current()
    if chosen is not None and chosen.is_remote:
        raise _local_command_refusal(command, chosen.label)


def _for_cluster(flags: ConfigFlags) -> ChosenConfig:
    """Choose for a command that calls a coordinator. Raises InvalidInput, or Unavailable for an unknown context."""
    known = names()
    path = _requested_path(flags) or _default_path(known)
    name = _context_of(path)
    if name is not None and name not in known:
        raise _unknown_context(name, known)

    is_remote_cluster = name is not None or is_standalone() or _is_for_another_cluster_than_this_host(path)
    # A context that still waits for its certificate counts: the operator may take it for the one in use.
    requested = _names_with(_SUFFIX + KEY_SUFFIX)
    reachable = {path, *map(_path_of, known + requested)}
    variables = _variables()
    if variables.file is not None:
        reachable.add(variables.file)
    if is_remote_cluster and _is_root_on_cluster_host():
        reachable.add(paths.OPERATOR_CONFIG)
    return ChosenConfig(path, name, is_remote=is_remote_cluster, is_one_of_several=len(reachable) > 1)


def _for_this_host(flags: ConfigFlags, command: str) -> ChosenConfig:
    """Choose for a command that acts on the local host. Raises Refused for a context or a standalone kfctl."""
    if is_standalone():
        raise _standalone_refusal(command)
    path = _requested_path(flags) or paths.OPERATOR_CONFIG
    name = _context_of(path)
    if name is not None:
        raise _local_command_refusal(command, name)
    # Under sudo, the user's contexts are not root's, and `kfctl init` would replace one with this host's credentials.
    if path.absolute().parent.match(".config/kubefort"):
        raise _local_command_refusal(command, str(path))
    return ChosenConfig(path, is_one_of_several=bool(names()))


def _local_command_refusal(command: str, cluster: str) -> Refused:
    """Return the error for a command that acts on the local host although the operator means a remote cluster."""
    return Refused(
        f"cannot run `kfctl {command}` on this machine for the cluster {cluster}: it acts on the local host",
        f"run it as root on {_place_for(command)}, without a flag or a variable that chooses a cluster",
    )


def _standalone_refusal(command: str) -> Refused:
    return Refused(
        f"cannot run `kfctl {command}` on this machine: it acts on the local host, and this kfctl was installed "
        "without the agent and the coordinator",
        f"run it as root on {_place_for(command)}, with the kfctl of the package kubefort",
    )


def _place_for(command: str) -> str:
    # The other commands act on the local host only to repair the control plane.
    return WHERE_TO_RUN.get(command, "a control-plane host")


def _for_new_access(flags: ConfigFlags) -> ChosenConfig:
    """Choose the configuration that `kfctl operator request` and `accept` create. Raises InvalidInput."""
    path = _requested_path(flags) or _default_new_path()
    name = _context_of(path)
    # Even for the first context, hints need the name: without it, they would create the context "default".
    is_one_of_several = name is not None or bool(names())
    return ChosenConfig(path, name, is_remote=name is not None, is_one_of_several=is_one_of_several)


def _variables() -> ConfigFlags:
    """Return the variables that stand for the flags. An empty one counts as unset."""
    file = os.environ.get(FILE_VARIABLE)
    return ConfigFlags(os.environ.get(CONTEXT_VARIABLE) or None, Path(file) if file else None)


def _requested_path(flags: ConfigFlags) -> Path | None:
    """Return the file that a flag or else a variable names, or None. Raises InvalidInput if two contradict."""
    sources = ((flags, "--context and --kfctl-config"), (_variables(), f"{CONTEXT_VARIABLE} and {FILE_VARIABLE}"))
    for values, source in sources:
        if values.context is not None and values.file is not None:
            raise InvalidInput(f"cannot choose a cluster: found both {source}, expected one", "remove one of them")
        if values.context is not None:
            return _path_of(values.context)
        if values.file is not None:
            return values.file
    return None


def _default_path(known: list[str]) -> Path:
    if _is_root_on_cluster_host() or not known:
        return paths.OPERATOR_CONFIG
    if len(known) > 1:
        raise InvalidInput(f"cannot choose a cluster: found the contexts {', '.join(known)}", CHOOSE_HINT)
    return _path_of(known[0])


def _default_new_path() -> Path:
    if _is_root_on_cluster_host():
        return paths.OPERATOR_CONFIG
    requested = _names_with(_SUFFIX + KEY_SUFFIX)
    if len(requested) > 1:
        raise InvalidInput(f"cannot choose a cluster: found requests for {', '.join(requested)}", CHOOSE_HINT)
    if requested:
        return _path_of(requested[0])
    if known := names():
        raise InvalidInput(
            f"cannot name the new context: this machine already has {', '.join(known)}",
            "run `kfctl --context NAME operator request` with a new name",
        )
    return _path_of(FIRST_NAME)


def _unknown_context(name: str, known: list[str]) -> Unavailable:
    if name in _names_with(_SUFFIX + KEY_SUFFIX):
        hint = f"run `kfctl --context {name} operator accept FILE` with the admin's answer to your request"
    else:
        hint = f"check the name or, to get access to a new cluster, run `kfctl --context {name} operator request`"
    return Unavailable(f"context {name} not found in {directory()}, which has {', '.join(known) or 'none'}", hint)


def _names_with(suffix: str) -> list[str]:
    """Return the sorted names of the contexts that have a file with this suffix."""
    try:
        file_names = os.listdir(directory())
    except FileNotFoundError, NotADirectoryError, PermissionError:  # a service's user may have no home directory
        return []
    except OSError:
        if _is_root_on_cluster_host():  # root needs no context to repair the host
            return []
        raise
    contexts = []
    for file_name in file_names:
        name = file_name.removesuffix(suffix)
        if file_name.endswith(suffix) and _NAME.fullmatch(name):
            contexts.append(name)
    return sorted(contexts)


def _path_of(name: str) -> Path:
    if not _NAME.fullmatch(name):
        raise InvalidInput(
            f"{name!r} is not a valid name for a context",
            "use at most 63 lowercase letters, digits, '-', '_' and '.', and start with a letter or a digit",
        )
    return directory() / f"{name}{_SUFFIX}"


def _context_of(path: Path) -> str | None:
    """Return the name of the context whose file is `path`, or None if it is any other file."""
    is_in_directory = os.path.abspath(path.parent) == os.path.abspath(directory())
    if is_in_directory and path.suffix == _SUFFIX and _NAME.fullmatch(path.stem):
        return path.stem
    return None


def _is_root_on_cluster_host() -> bool:
    # Any one of these is enough, because a host that needs repair may have lost the others.
    traces = (paths.OPERATOR_CONFIG, paths.IDENTITY, paths.SPEC, paths.COORDINATOR, paths.DISK_RECORDS)
    return os.geteuid() == 0 and any(_may_exist(trace) for trace in traces)


def _may_exist(path: Path) -> bool:
    """Return whether a file exists, or its disk fails. kfctl must start on such a host, to say what is wrong."""
    try:
        return file_status.exists(path)
    except PermissionError:
        return False
    except OSError:
        return True


def _is_for_another_cluster_than_this_host(path: Path) -> bool:
    """Return whether the file has another fleet CA than this host. The answer is no if either is unknown."""
    host_ca_files = (paths.IDENTITY / "ca.crt", paths.COORDINATOR / f"{paths.FLEET_CA}.crt")
    host_ca_file = next((file for file in host_ca_files if _may_exist(file)), None)
    if path == paths.OPERATOR_CONFIG or host_ca_file is None:
        return False
    try:
        operator_ca = json.loads(user_files.read_text(path))["identity"]["ca"]
        return fleet_ca.fleet_id(operator_ca) != fleet_ca.fleet_id(host_ca_file.read_text())
    except (OSError, KubefortError, *MALFORMED):
        return False
