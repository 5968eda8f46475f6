"""Packets of VRRP's protocol to its group, as many as a processor can send: `python flood.py SOURCE garbage|forged`.

Prints how many a second they were. By sendmmsg(2), as a call for each packet would take most of the time.
"""

from __future__ import annotations

import ctypes
import os
import random
import socket
import sys
import time

SECONDS = 3.0
AT_ONCE = 64


class _Part(ctypes.Structure):
    _fields_ = [("base", ctypes.c_char_p), ("size", ctypes.c_size_t)]


class _Message(ctypes.Structure):
    """struct mmsghdr."""

    _fields_ = [
        ("name", ctypes.c_void_p),
        ("name_size", ctypes.c_uint32),
        ("parts", ctypes.POINTER(_Part)),
        ("parts_count", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("control_size", ctypes.c_size_t),
        ("flags", ctypes.c_int),
        ("sent", ctypes.c_uint),
    ]


def packet(kind: str) -> bytes:
    """Garbage begins as an advert of our group; what is forged has its shape too, and only the key is missing."""
    if kind == "forged":
        return bytes([0x31, 51, 254, 1, 0, 10, 0, 0, 10, 99, 0, 100]) + random.randbytes(28)
    return bytes([0x31, 51]) + random.randbytes(random.randrange(60))


def main(source: str, kind: str) -> None:
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, 112)
    raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
    raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(source))
    raw.connect(("224.0.0.18", 0))
    packets = [packet(kind) for _ in range(AT_ONCE)]
    parts = [_Part(each, len(each)) for each in packets]
    messages = (_Message * AT_ONCE)(*(_Message(parts=ctypes.pointer(part), parts_count=1) for part in parts))
    send = ctypes.CDLL(None).sendmmsg
    # Before all that is usual, whatever else runs; kubefort-vip comes before this.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    sent, begun = 0, time.monotonic()
    while time.monotonic() < begun + SECONDS:
        sent += max(0, send(raw.fileno(), messages, AT_ONCE, 0))
    print(sent / (time.monotonic() - begun))


if __name__ == "__main__":
    main(*sys.argv[1:])
