"""The file in which the download site of Kubernetes names the newest patch of a minor version."""

import re

from kubefort.errors import InvalidInput

MAX_BYTES = 64


def url_of(site: str, minor: int) -> str:
    return f"{site.rstrip('/')}/release/stable-1.{minor}.txt"


def parse(content: bytes, minor: int, url: str) -> str:
    """Return the version in the file. Raises InvalidInput unless it is a release of this minor version."""
    if not re.fullmatch(rb"v1\.%d\.(0|[1-9][0-9]{0,3})\s*" % minor, content):
        raise InvalidInput(f"{url} does not contain a release of v1.{minor}")
    return content.decode().strip()
