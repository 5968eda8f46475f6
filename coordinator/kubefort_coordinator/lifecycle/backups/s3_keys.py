"""Where the keys for an S3 store come from. They are read for each request, so that new ones apply at once."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from kubefort.config import s3
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import S3
from kubefort.system import file_status, user_files

from kubefort_coordinator.core.context import Coordinator

FILE_NAME = "s3-credentials"
"""The file in the coordinator's directory that has the keys if cluster.yaml names none."""
_SETTING = "etcdSnapshots.s3.credentialsFile"
_APPLY = "run `kfctl apply -f cluster.yaml`"


class KeySource(NamedTuple):
    """A source of keys.

    Attributes:
        read: Blocks, and raises InvalidInput.
        hint: What to check if the store refuses a request.
        region_setting: Where the operator sets the region.
    """

    read: Callable[[], s3.S3Keys]
    hint: str
    region_setting: str = "etcdSnapshots.s3.region"


def of_cluster(coordinator: Coordinator, settings: S3) -> KeySource:
    """Return the keys with which the coordinator uploads."""
    if not settings.credentials_file:
        return in_file(coordinator.directory / FILE_NAME)
    return KeySource(
        read=lambda: s3.parse_keys(coordinator.pki.stored_file(settings.credentials_file), _SETTING),
        hint=f"check the endpoint, bucket, region and credentialsFile in etcdSnapshots.s3, and {_APPLY}",
    )


def in_file(path: Path) -> KeySource:
    """Return the keys in a file on the coordinator's host."""

    def read() -> s3.S3Keys:
        if not file_status.exists(path):
            raise InvalidInput(
                f"the coordinator has no keys for S3: {_SETTING} is not set, and the leader's host has no {path}",
                f"name a file with the keys in {_SETTING}, and {_APPLY}",
            )
        return s3.parse_keys(user_files.read_bytes(path, user_files.MAX_KEY_BYTES), str(path))

    return KeySource(read, f"check the endpoint, bucket and region in etcdSnapshots.s3, and the keys in {path}")


def of_user() -> KeySource:
    """Return the keys of the user who runs a restore, from the same variables and file as for the AWS CLI."""
    hint = "check --s3-endpoint, AWS_REGION, and the keys, including AWS_SESSION_TOKEN if they are temporary"
    return KeySource(_read_user_keys, hint, region_setting="AWS_REGION")


def _read_user_keys() -> s3.S3Keys:
    access_key = os.environ.get("AWS_ACCESS_KEY_ID", "")
    secret_key = os.environ.get("AWS_SECRET_ACCESS_KEY", "")
    if access_key and secret_key:
        return s3.checked_keys(access_key, secret_key, os.environ.get("AWS_SESSION_TOKEN"), "the environment")
    path = Path(os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials").expanduser()
    hint = "set AWS_SHARED_CREDENTIALS_FILE to the file with the keys, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
    content = user_files.read_bytes(path, user_files.MAX_KEY_BYTES, hint)
    return s3.parse_keys(content, str(path), os.environ.get("AWS_PROFILE") or s3.DEFAULT_PROFILE)
