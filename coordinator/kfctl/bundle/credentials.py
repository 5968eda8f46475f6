"""Find registry credentials as docker and skopeo do (containers-auth.json(5)).

Docker's SDK decodes the entries and runs the credential helpers.
"""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import docker.auth
import docker.errors
from kubefort.errors import InvalidInput


@dataclass(frozen=True)
class RegistryCredentials:
    """A user name and password, or an OAuth 2 refresh token."""

    username: str
    password: str = field(repr=False)
    identity_token: str = field(repr=False)


def auth_files() -> list[Path]:
    """Return the files to search, in order."""
    variable = os.environ.get
    if explicit := variable("REGISTRY_AUTH_FILE"):
        return [Path(explicit)]
    runtime = variable("XDG_RUNTIME_DIR")
    return [
        Path(f"{runtime}/containers/auth.json" if runtime else f"/run/containers/{os.getuid()}/auth.json"),
        Path(variable("XDG_CONFIG_HOME") or Path.home() / ".config", "containers/auth.json"),
        Path(variable("DOCKER_CONFIG") or Path.home() / ".docker", "config.json"),
    ]


def find(host: str, repository: str) -> RegistryCredentials | None:
    """Return the credentials for a repository, if any. Raises InvalidInput if a file or a helper is broken."""
    for path in filter(os.path.isfile, auth_files()):
        try:
            entry = _entry(json.loads(path.read_bytes()), host, repository)
        except docker.errors.DockerException as error:
            raise InvalidInput(
                f"cannot get the credentials for {host} from {path}: {error}", "fix the file or its credential helper"
            ) from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:  # the message may quote a secret
            raise InvalidInput(f"{path} is not a valid credentials file", f"run `docker login {host}`") from error
        values = {key.lower(): value or "" for key, value in (entry or {}).items()}
        if values.get("password") or values.get("identitytoken"):
            return RegistryCredentials(*(values.get(key, "") for key in ("username", "password", "identitytoken")))
    return None


def _entry(config: dict[str, Any], host: str, repository: str) -> Any:
    """Return the entry for a repository. Docker does not know skopeo's keys for a namespace, such as quay.io/team."""
    auths = {key: each for key, each in (config.get("auths") or {}).items() if any(each.values())}
    scopes = [key for key in auths if f"{host}/{repository}/".startswith(f"{key}/")]
    chosen = {key: each for key, each in auths.items() if "://" in key or "/" not in key}
    if scopes:
        chosen[host] = auths[max(scopes, key=len)]
    helpers = {key: config[key] for key in ("credsStore", "credHelpers") if config.get(key)}
    sdk: Any = docker.auth.AuthConfig
    return sdk({"auths": sdk.parse_auth(chosen, raise_on_error=True), **helpers}).resolve_authconfig(host)
