"""Validate new settings in `etcdSnapshots.s3`, and read the keys of a store."""

import configparser
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.config.problem import ConfigProblem
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import S3, Cluster, EtcdSnapshots
from kubefort.system import user_files

DEFAULT_PROFILE = "default"


@dataclass(frozen=True)
class S3Keys:
    """The keys of a store. Only temporary keys have a `session_token`."""

    access_key: str = field(repr=False)
    secret_key: str = field(repr=False)
    session_token: str | None = field(default=None, repr=False)


def recipient_errors(new: Cluster, current: Cluster | None) -> list[ConfigProblem]:
    """Return an error if snapshots would go to a store, and only a key inside the cluster could decrypt them.

    A running cluster, `current`, that already uploads like this may keep its store.
    """
    store = _store_without_recipients(new.etcd_snapshots)
    if store is None:
        return []
    if current is not None and store == _store_without_recipients(current.etcd_snapshots):
        return []
    message = (
        "needs etcdSnapshots.recipients, because otherwise only a key inside the cluster decrypts the uploads; "
        "run `age-keygen -o key.txt` on another machine, and list the public key that it prints"
    )
    return [ConfigProblem("etcdSnapshots.s3", message)]


def _store_without_recipients(settings: EtcdSnapshots) -> S3 | None:
    """Return where snapshots go that are no backups, without the settings that only say how to get there."""
    if settings.s3 is None or settings.recipients:
        return None
    return S3(settings.s3.bucket, settings.s3.endpoint.rstrip("/"), prefix=settings.s3.prefix.strip("/"))


def require_valid_keys(cluster: Cluster, directory: Path, contents: dict[str, bytes]) -> None:
    """Raise InvalidInput if one of the files that were read, by name, is the `credentialsFile` and has no keys."""
    store = cluster.etcd_snapshots.s3
    if store is not None and store.credentials_file in contents:
        parse_keys(contents[store.credentials_file], str(directory / store.credentials_file))


def parse_keys(content: bytes, name: str, profile: str = DEFAULT_PROFILE) -> S3Keys:
    """Return a profile of the file `name`, which has the format of ~/.aws/credentials.

    Raises InvalidInput, which never quotes the file.
    """
    parser = configparser.ConfigParser(interpolation=None)
    hint = f"write three lines to it: [{profile}], aws_access_key_id = ..., aws_secret_access_key = ..."
    try:
        parser.read_string(user_files.decode(content, name))
        access_key = parser.get(profile, "aws_access_key_id")
        secret_key = parser.get(profile, "aws_secret_access_key")
        session_token = parser.get(profile, "aws_session_token", fallback=None)
    except configparser.Error:
        raise InvalidInput(f"{name} has no keys for S3, or has a line that is repeated or invalid", hint) from None
    return checked_keys(access_key, secret_key, session_token, name)


def checked_keys(access_key: str, secret_key: str, session_token: str | None, source: str) -> S3Keys:
    """Return the keys from `source`. Raises InvalidInput for one that an HTTP library would quote in its own error."""
    is_complete = bool(access_key and secret_key)
    # An indented line continues the value before it.
    if not is_complete or not f"{access_key}{secret_key}{session_token or ''}".isprintable():
        raise InvalidInput(
            f"{source} has a key for S3 that is empty, or has a line break or a control character",
            "write each key on one line, without indentation",
        )
    return S3Keys(access_key, secret_key, session_token or None)
