"""Find registry credentials as docker and skopeo do (containers-auth.json(5)).

Docker's SDK decodes the entries and runs the credential helpers.
"""

import json
import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import docker.auth
import docker.errors
from kubefort.errors import InvalidInput
from kubefort.system import file_status, user_files

MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True)
class RegistryCredentials:
    """A user name and password, or an OAuth 2 refresh token."""

    username: str
    password: str = field(repr=False)
    identity_token: str = field(repr=False)


def auth_files() -> list[Path]:
    """Return the files to search, in order."""
    if explicit_file := os.environ.get("REGISTRY_AUTH_FILE"):
        return [Path(explicit_file)]
    if runtime_directory := os.environ.get("XDG_RUNTIME_DIR"):
        runtime_file = Path(f"{runtime_directory}/containers/auth.json")
    else:
        runtime_file = Path(f"/run/containers/{os.getuid()}/auth.json")
    config_directory = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    docker_directory = os.environ.get("DOCKER_CONFIG") or Path.home() / ".docker"
    return [runtime_file, Path(config_directory, "containers/auth.json"), Path(docker_directory, "config.json")]


def find(host: str, repository: str) -> RegistryCredentials | None:
    """Return the credentials for a repository, if any. Raises InvalidInput if a file or a helper is broken."""
    for path in auth_files():
        if not file_status.is_visible(path) or not file_status.is_file(path):
            continue
        text = user_files.read_text(path, MAX_FILE_BYTES)
        try:
            entry = _entry(json.loads(text), host, repository)
        except docker.errors.DockerException as error:
            raise InvalidInput(
                f"cannot get the credentials for {host} from {path}: {error}", "fix the file or its credential helper"
            ) from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:  # the message may quote a secret
            raise InvalidInput(f"{path} is not a valid credentials file", f"run `docker login {host}`") from error
        if not entry:
            continue
        # The SDK spells the keys "username" for a file's entry, and "Username" for a helper's.
        values = {key.lower(): value for key, value in entry.items() if value}
        login = RegistryCredentials(
            username=values.get("username", ""),
            password=values.get("password", ""),
            identity_token=values.get("identitytoken", ""),
        )
        if login.password or login.identity_token:
            return login
    return None


def _entry(config: dict[str, Any], host: str, repository: str) -> Any:
    """Return the entry for a repository from the content of a credentials file or from its helpers, or None."""
    all_auths = config.get("auths") or {}
    auths = {key: entry for key, entry in all_auths.items() if any(entry.values())}
    # Docker's SDK understands keys that are a host or a URL, but not skopeo's keys for a namespace, such as
    # quay.io/team. So the most specific key that covers the repository is given to it as the host's entry.
    docker_auths = {key: entry for key, entry in auths.items() if "://" in key or "/" not in key}
    covering_keys = [key for key in auths if f"{host}/{repository}/".startswith(f"{key}/")]
    if covering_keys:
        docker_auths[host] = auths[max(covering_keys, key=len)]
    helpers = {key: config[key] for key in ("credsStore", "credHelpers") if config.get(key)}
    auth_config_class: Any = docker.auth.AuthConfig
    decoded_auths = auth_config_class.parse_auth(docker_auths, raise_on_error=True)
    return auth_config_class({"auths": decoded_auths, **helpers}).resolve_authconfig(host)
