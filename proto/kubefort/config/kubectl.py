"""Keep an entry for this cluster in the ~/.kube/config of the users who ran `kfctl init`, `join` or `adopt`.

The agent writes SOURCE: admin.conf with the cluster's endpoint. kfctl adds users. The agent then updates their entries
when SOURCE changes, if they may still use sudo, and removes them at reset. A user's file is only ever touched by a
child process that runs as that user, so a symlink in the home directory gains nothing.
"""

from __future__ import annotations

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
from kubefort.system import files, paths
from kubefort.system.process import CommandFailed, run

DIRECTORY = paths.STATE / "kubectl"
SOURCE = "config"
USERS = "users"
"""A directory with one file for each user, which contains the name of that user's cluster, context and user entries."""

Action = Literal["add", "update", "remove"]

_SECTIONS = {"clusters": "cluster", "contexts": "context", "users": "user"}
_MAX_BYTES = 16 << 20
_START = f"import sys; sys.path[:] = sys.argv[1:]; import {__name__} as m; m.serve()"


def users(directory: Path) -> list[str]:
    """Return the users who have an entry."""
    return sorted(path.name for path in (directory / USERS).glob("[!.]*"))


async def add(directory: Path, user: str) -> tuple[str, bool]:
    """Add the entry for `user`. Return the context's name and whether it is current. Raises KubefortError."""
    record = directory / USERS / user
    if not record.exists() or files.is_torn(record.read_bytes()):
        # The random part keeps clusters of the same name apart, and makes sure that no entry of the user's is replaced.
        cluster = yaml.safe_load((directory / SOURCE).read_bytes())["clusters"][0]["name"]
        files.write(record, f"{cluster}-{os.urandom(3).hex()}", 0o600)
    return record.read_text(), await edit(directory, user, "add")


async def edit(directory: Path, user: str, action: Action) -> bool:
    """Change the entry of `user`, and return whether it is the current context. Raises KubefortError."""
    try:
        account = pwd.getpwnam(user)
    except KeyError as error:
        raise KubefortError(f"user {user} does not exist") from error
    if action == "update" and account.pw_uid != 0:
        try:  # a CA rotation must lock out a former administrator
            await run("sudo", "--non-interactive", "--list", f"--other-user={user}", "/usr/bin/kfctl")
        except CommandFailed as error:
            raise KubefortError(f"{user} may no longer run kfctl with sudo") from error
    path = Path(account.pw_dir, ".kube", "config")
    request = {
        "ids": (account.pw_uid, account.pw_gid),
        "path": str(path),
        "managed": (str(paths.KUBERNETES), str(directory)),
        "action": action,
        "name": (directory / USERS / user).read_text(),
        "source": "" if action == "remove" else (directory / SOURCE).read_text(),
    }
    command = (sys.executable, "-IBXutf8", "-c", _START, *filter(None, sys.path))
    try:
        return bool(json.loads((await run(*command, stdin=json.dumps(request).encode(), timeout=60)).stdout))
    except CommandFailed as error:
        reason = error.stderr.strip().rpartition("\n")[2] or "timed out"
        raise KubefortError(f"cannot change {path}: {reason}") from error


def edited(config: dict[str, Any], action: Action, name: str, source: Any) -> dict[str, Any]:
    """Return `config` with the entries called `name` changed. An update does not bring back a deleted entry.

    What the user added to an entry, such as a default namespace, is kept. So is the user's current context.
    """
    result = dict(config)
    for section, key in _SECTIONS.items():
        entries = config.get(section) or []
        own = next((each for each in entries if each["name"] == name), None)
        if action == "remove" and own:
            result[section] = [each for each in entries if each is not own]
        elif action == "add" or (action == "update" and own):
            values = {"cluster": name, "user": name} if key == "context" else source[section][0][key]
            entry = {"name": name, key: {**(own[key] if own else {}), **values}}
            result[section] = [entry if each is own else each for each in entries] if own else [*entries, entry]
    if action == "add":
        result = {"apiVersion": "v1", "kind": "Config", **result}
        result["current-context"] = config.get("current-context") or name
    elif action == "remove" and config.get("current-context") == name:
        result["current-context"] = ""
    return result


def serve() -> None:
    """Become the user and carry out the request on standard input. This is the child process of `edit`."""
    request = json.load(sys.stdin)
    uid, gid = request["ids"]
    if uid != os.geteuid():
        os.setgroups([])
        os.setgid(gid)
        os.setuid(uid)
    target = Path(os.path.realpath(request["path"]))
    if any(target.is_relative_to(os.path.realpath(each)) for each in request["managed"]):
        raise SystemExit(f"it is a link to the cluster's own file {target}")
    try:
        current = _edit_file(Path(request["path"]), request["action"], request["name"], request["source"])
    except OSError as error:
        raise SystemExit(error.strerror or str(error)) from error
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise SystemExit("the file is not a valid kubeconfig") from error  # the parser's message may quote a secret
    sys.stdout.write(json.dumps(current))


def _edit_file(link: Path, action: Action, name: str, source: str) -> bool:
    path = Path(os.path.realpath(link))
    if path.exists() and (not path.is_file() or path.stat().st_size > _MAX_BYTES):
        raise ValueError(path)
    before = (yaml.safe_load(path.read_bytes()) if path.exists() else None) or {}
    if before.get("kind", "Config") != "Config":
        raise ValueError(path)
    after = edited(before, action, name, yaml.safe_load(source))
    if after != before:
        if link.is_symlink() or any(value for key, value in after.items() if key not in ("apiVersion", "kind")):
            if not link.parent.is_dir():
                link.parent.mkdir(0o700)
            files.write(path, kubectl_yaml.dump(after, sort_keys=False), 0o600)
        else:
            files.remove(path)
            with contextlib.suppress(OSError):
                link.parent.rmdir()
    return after.get("current-context") == name
