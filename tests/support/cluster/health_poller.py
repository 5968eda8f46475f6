"""Poll health endpoints on a lab host 20 times per second, and print `NAME TIME` for each success.

Usage: `python3 -c SOURCE NAME=URL ...`. TIME is time.monotonic(), which all hosts of a lab share.
"""

from __future__ import annotations

import http.client
import os
import ssl
import sys
import threading
import time
import urllib.request

INTERVAL, TIMEOUT = 0.05, 1.0


def poll(name: str, url: str) -> None:
    """Poll one URL until stdout is closed."""
    context = ssl._create_unverified_context()
    while True:
        try:
            with urllib.request.urlopen(url, timeout=TIMEOUT, context=context):
                answered = True
        except (OSError, http.client.HTTPException):  # includes error statuses
            answered = False
        try:
            os.write(1, f"{name} {time.monotonic()}\n".encode() if answered else b"")
        except OSError:
            os._exit(0)
        time.sleep(INTERVAL)


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        threading.Thread(target=poll, args=argument.split("=", 1)).start()
