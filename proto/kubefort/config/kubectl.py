"""Keep an entry for this cluster in the ~/.kube/config of the users who ran `kfctl init`, `join` or `adopt`.

The agent writes SOURCE: admin.conf with the cluster's endpoint. kfctl adds users. The agent then updates their entries
when SOURCE changes, if they may still use sudo, and removes them at reset. A user's file is only ever touched by a
child process that runs as that user, so a symlink in the home directory gains nothing.
"""

import contextlib
import json
import os
import pwd
import sys
from pathlib import Path
from typing import Any, Literal

import yaml

from kubefort.config import kubectl_yaml
from kubefort.errors import KubefortError
from kubefort.system import file_status, files, paths
from kubefort.system.process import CommandFailed, run

DIRECTORY = paths.STATE / "kubectl"
SOURCE = "config"
USERS = "users"
"""A directory with one file for each user, which contains the name of that user's cluster, context and user entries."""

Action = Literal["add", "update", "remove"]

_SECTIONS = {"clusters": "cluster", "contexts": "context", "users": "user"}
"""Each list in a kubeconfig → the key under which its entries have their settings."""
_MAX_BYTES = 16 << 20
_CHILD_SCRIPT = f"import sys; sys.path[:] = sys.argv[1:]; import {__name__} as m; m.serve()"


def users(directory: Path) -> list[str]:
    """Return the users who have an entry."""
    return sorted(path.name for path in (directory / USERS).glob("[!.]*"))


async def add(directory: Path, user: str) -> tuple[str, bool]:
    """Add the entry for `user`. Return the context's name and whether it is current. Raises KubefortError."""
    name_file = directory / USERS / user
    if not file_status.exists(name_file) or files.is_torn(name_file.read_bytes()):
        # The random part keeps clusters of the same name apart, and makes sure that no entry of the user's is replaced.
        cluster_name = yaml.safe_load((directory / SOURCE).read_bytes())["clusters"][0]["name"]
        files.write(name_file, f"{cluster_name}-{os.urandom(3).hex()}", 0o600)
    context_name = name_file.read_text()
    is_current = await edit(directory, user, "add")
    return context_name, is_current


async def edit(directory: Path, user: str, action: Action) -> bool:
    """Change the entry of `user`, and return whether it is the current context. Raises KubefortError."""
    try:
        account = pwd.getpwnam(user)
    except KeyError as error:
        raise KubefortError(f"user {user} does not exist") from error
    is_root = account.pw_uid == 0
    if action == "update" and not is_root:
        await _require_sudo(user)

    path = Path(account.pw_dir, ".kube", "config")
    request = {
        "ids": (account.pw_uid, account.pw_gid),
        "path": str(path),
        "managed": (str(paths.KUBERNETES), str(directory)),
        "action": action,
        "name": (directory / USERS / user).read_text(),
        "source": "" if action == "remove" else (directory / SOURCE).read_text(),
    }
    # The child process runs `serve`, with the module path of this process.
    # Its options: -I ignores the environment and the current directory, -B writes no .pyc files, -Xutf8 uses UTF-8.
    module_path = [entry for entry in sys.path if entry]
    command = (sys.executable, "-IBXutf8", "-c", _CHILD_SCRIPT, *module_path)
    try:
        output = await run(*command, stdin=json.dumps(request).encode(), timeout=60)
    except CommandFailed as error:
        last_line = error.stderr.strip().rpartition("\n")[2]
        raise KubefortError(f"cannot change {path}: {last_line or 'timed out'}") from error
    return bool(json.loads(output.stdout))


async def _require_sudo(user: str) -> None:
    """Raise KubefortError unless the user may run kfctl with sudo: a CA rotation must lock out a former admin."""
    try:
        await run("sudo", "--non-interactive", "--list", f"--other-user={user}", "/usr/bin/kfctl")
    except CommandFailed as error:
        raise KubefortError(f"{user} may no longer run kfctl with sudo") from error


def edited(config: dict[str, Any], action: Action, name: str, source: Any) -> dict[str, Any]:
    """Return the kubeconfig `config` with the entries called `name` removed, or set from the kubeconfig `source`.

    An update does not bring back a deleted entry. What the user added to an entry, such as a default namespace, is
    kept. So is the user's current context.
    """
    result = dict(config)
    for section, key in _SECTIONS.items():
        entries = config.get(section) or []
        existing = next((entry for entry in entries if entry["name"] == name), None)
        if existing is None:
            if action == "add":
                result[section] = [*entries, {"name": name, key: _entry_settings(section, name, source)}]
        elif action == "remove":
            result[section] = [entry for entry in entries if entry is not existing]
        else:
            updated = {"name": name, key: {**existing[key], **_entry_settings(section, name, source)}}
            result[section] = [updated if entry is existing else entry for entry in entries]

    if action == "add":
        result = {"apiVersion": "v1", "kind": "Config", **result}
        result["current-context"] = config.get("current-context") or name
    elif action == "remove" and config.get("current-context") == name:
        result["current-context"] = ""
    return result


def _entry_settings(section: str, name: str, source: Any) -> dict[str, Any]:
    """Return the settings of Kubefort's entry in a section. `source` has exactly one cluster and one user."""
    if section == "contexts":
        return {"cluster": name, "user": name}
    return {**source[section][0][_SECTIONS[section]]}


def serve() -> None:
    """Become the user and carry out the request on standard input. This is the child process of `edit`."""
    request = json.load(sys.stdin)
    uid, gid = request["ids"]
    if uid != os.geteuid():
        os.setgroups([])
        os.setgid(gid)
        os.setuid(uid)
    target = Path(os.path.realpath(request["path"]))
    if any(target.is_relative_to(os.path.realpath(managed_directory)) for managed_directory in request["managed"]):
        raise SystemExit(f"it is a link to the cluster's own file {target}")
    try:
        is_current = _edit_file(Path(request["path"]), request["action"], request["name"], request["source"])
    except OSError as error:
        raise SystemExit(error.strerror or str(error)) from error
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError) as error:
        # The parser's message may quote a secret.
        raise SystemExit("the file is not a valid kubeconfig") from error
    sys.stdout.write(json.dumps(is_current))


def _edit_file(path: Path, action: Action, name: str, source: str) -> bool:
    """Change the kubeconfig at `path`, which may be a symlink. Return whether `name` is then the current context."""
    target = Path(os.path.realpath(path))
    before = _read_kubeconfig(target)
    after = edited(before, action, name, yaml.safe_load(source))
    if after != before:
        has_content = any(value for key, value in after.items() if key not in ("apiVersion", "kind"))
        # An empty kubeconfig is removed, unless that would break the user's symlink.
        if has_content or file_status.is_symlink(path):
            if not file_status.is_dir(path.parent):
                path.parent.mkdir(0o700)
            files.write(target, kubectl_yaml.dump(after, sort_keys=False), 0o600)
        else:
            files.remove(target)
            # This removes ~/.kube only if it is empty.
            with contextlib.suppress(OSError):
                path.parent.rmdir()
    return after.get("current-context") == name


def _read_kubeconfig(path: Path) -> dict[str, Any]:
    """Return a kubeconfig, which is empty if the file is missing. Raises ValueError if the file is something else."""
    if not file_status.exists(path):
        return {}
    if not file_status.is_file(path) or path.stat().st_size > _MAX_BYTES:
        raise ValueError(path)
    config: dict[str, Any] = yaml.safe_load(path.read_bytes()) or {}
    if config.get("kind", "Config") != "Config":
        raise ValueError(path)
    return config
