"""Run on a host: asks for the health of what runs there, 20 times a second, and prints `NAME TIME` at each good answer.

`python3 -c SOURCE NAME=URL ...`. TIME is that of time.monotonic(), which all hosts of a lab have in common.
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


def ask(name: str, url: str) -> None:
    """Until nobody reads any more."""
    context = ssl._create_unverified_context()
    while True:
        try:
            with urllib.request.urlopen(url, timeout=TIMEOUT, context=context):
                answered = True
        except (OSError, http.client.HTTPException):  # another status than 200 too
            answered = False
        try:
            os.write(1, f"{name} {time.monotonic()}\n".encode() if answered else b"")
        except OSError:
            os._exit(0)
        time.sleep(INTERVAL)


if __name__ == "__main__":
    for word in sys.argv[1:]:
        threading.Thread(target=ask, args=word.split("=", 1)).start()
