"""Flood the VRRP multicast group as fast as one CPU can: `python flood.py SOURCE garbage|forged`.

Prints the rate in packets per second. Uses sendmmsg(2), because one system call per packet would limit the rate.
"""

import ctypes
import os
import random
import socket
import sys
import time

SECONDS = 3.0
BATCH_SIZE = 64


class _IoVec(ctypes.Structure):
    _fields_ = [("base", ctypes.c_char_p), ("size", ctypes.c_size_t)]


class _Message(ctypes.Structure):
    """struct mmsghdr."""

    _fields_ = [
        ("name", ctypes.c_void_p),
        ("name_size", ctypes.c_uint32),
        ("parts", ctypes.POINTER(_IoVec)),
        ("parts_count", ctypes.c_size_t),
        ("control", ctypes.c_void_p),
        ("control_size", ctypes.c_size_t),
        ("flags", ctypes.c_int),
        ("sent", ctypes.c_uint),
    ]


def packet(kind: str) -> bytes:
    """Build a packet. "garbage" only starts like an advertisement. "forged" is well-formed but has a random trailer."""
    if kind == "forged":
        return bytes([0x31, 51, 254, 1, 0, 10, 0, 0, 10, 99, 0, 100]) + random.randbytes(28)
    return bytes([0x31, 51]) + random.randbytes(random.randrange(60))


def main(source: str, kind: str) -> None:
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, 112)
    raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)
    raw.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(source))
    raw.connect(("224.0.0.18", 0))
    packets = [packet(kind) for _ in range(BATCH_SIZE)]
    parts = [_IoVec(each, len(each)) for each in packets]
    messages = (_Message * BATCH_SIZE)(*(_Message(parts=ctypes.pointer(part), parts_count=1) for part in parts))
    send = ctypes.CDLL(None).sendmmsg
    # Run ahead of all normal processes, whatever the load, but behind kubefort-vip.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    sent, start = 0, time.monotonic()
    while time.monotonic() < start + SECONDS:
        sent += max(0, send(raw.fileno(), messages, BATCH_SIZE, 0))
    print(sent / (time.monotonic() - start))


if __name__ == "__main__":
    main(*sys.argv[1:])
