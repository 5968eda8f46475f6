"""Hand a message to Apprise, in a process of its own.

Apprise blocks, takes its proxy only from the environment, and needs half as much memory again as the coordinator.
"""

import json
import re
import sys
from collections.abc import Mapping
from urllib.parse import unquote

from kubefort.model.text import one_line, quoted
from kubefort.redaction.settings import HIDDEN
from kubefort.system import process

from kubefort_coordinator.features.notifications.records import Notification

TIMEOUT_S = 45.0
_COMMAND = (sys.executable, "-PB", "-m", f"{__package__}.apprise_call")
_URL_PART = re.compile(r"[^/:@?&=#]{8,}")
_ERROR_CHARACTERS = 400


async def delivery_blocker(url_file: bytes, message: Notification, proxy: Mapping[str, str]) -> str | None:
    """Send a message to the URL in a file. Return why it was not accepted, or None."""
    url = url_file.decode(errors="replace").strip()
    request = json.dumps({"url": url, "kind": message.kind, "title": message.title, "body": message.body})
    try:
        await process.run(*_COMMAND, stdin=request.encode(), timeout=TIMEOUT_S, env=proxy)
    except process.CommandFailed as error:
        if error.code is None:
            return f"no response within {TIMEOUT_S:.0f} s"
        cause = error.stdout or error.stderr.strip().rpartition("\n")[2] or f"exit code {error.code}"
        return quoted("error from Apprise", one_line(_without_parts_of(url, cause), _ERROR_CHARACTERS))
    return None


def _without_parts_of(url: str, text: str) -> str:
    """Hide the long parts of a URL in a text. Any of them can be a token, and a server's answer can repeat it."""
    for part in _URL_PART.findall(url):
        text = text.replace(part, HIDDEN).replace(unquote(part), HIDDEN)
    return text
