"""Relay VRRP packets between two hosts with delay, reordering and duplicates."""

import heapq
import itertools
import random
import select
import socket
import threading
import time

from tests.support.netns.hosts import Host, Lab
from tests.support.netns.switch import inside

_VRRP, _OUTGOING = 112, 4


class Relay:
    """A context manager that delays each packet by up to `delay` seconds and duplicates the fraction `duplicates`."""

    def __init__(self, lab: Lab, one: Host, two: Host, delay: float, duplicates: float) -> None:
        self._delay, self._duplicates = delay, duplicates
        self._sockets = [inside(lab.switch, lambda port=host.port: _open(port)) for host in (one, two)]  # type: ignore[misc]
        self._switch = lab.filtered("ip protocol 112 drop")
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._forward, daemon=True)

    def __enter__(self) -> None:
        self._switch.__enter__()
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._switch.__exit__(None, None, None)
        for sock in self._sockets:
            sock.close()

    def _forward(self) -> None:
        order, due = itertools.count(), list[tuple[float, int, socket.socket, bytes]]()
        while not self._stop.is_set():
            for sock in select.select(self._sockets, [], [], 0.001)[0]:
                frame, sender = sock.recvfrom(2048)
                if sender[2] != _OUTGOING and frame[12:14] == b"\x08\x00" and frame[23] == _VRRP:
                    other = next(each for each in self._sockets if each is not sock)
                    for _ in range(1 + (random.random() < self._duplicates)):
                        at = time.monotonic() + random.uniform(0, self._delay)
                        heapq.heappush(due, (at, next(order), other, frame))
            while due and due[0][0] <= time.monotonic():
                _, _, sock, frame = heapq.heappop(due)
                sock.send(frame)


def _open(port: str) -> socket.socket:
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    sock.bind((port, 3))
    return sock
