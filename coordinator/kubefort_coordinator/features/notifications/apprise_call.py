"""Send one message with Apprise. `sender` runs this module as a process, with the request as JSON on standard input.

If the message is not accepted, the exit code is 1, and the output says why.
"""

import json
import logging
import sys

import apprise

_NAME = "Kubefort"


def blocker(url: str, kind: str, title: str, body: str) -> str | None:
    """Send a message. Return why it was not accepted, or None."""
    # Without these, messages would link to Apprise's site, and show images from there.
    asset = apprise.AppriseAsset(app_id=_NAME, app_desc=_NAME, app_url="", image_url_mask="", image_url_logo="")
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None:  # Apprise's own message would quote the URL
        return "the URL is not one of Apprise; that of a JSON webhook starts with json:// or, for HTTPS, with jsons://"
    # As plain text, the body is escaped for each service.
    result = apprise.Apprise(service, asset=asset).notify(body, title, kind, body_format=apprise.NotifyFormat.TEXT)
    if result:
        return None
    return "; ".join(entry.message for entry in result.logs()) or "the destination has refused the message"


def main() -> int:
    logging.getLogger("apprise").propagate = False
    reason = blocker(**json.load(sys.stdin))
    if reason is not None:
        sys.stdout.write(reason)
    return int(reason is not None)


if __name__ == "__main__":
    sys.exit(main())
