"""A bad way between two hosts: VRRP's packets come later, in another order, and some of them twice."""

from __future__ import annotations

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
    """A context manager. Up to `delay` seconds late, the part `twice` of them a second time."""

    def __init__(self, lab: Lab, one: Host, two: Host, delay: float, twice: float) -> None:
        self._delay, self._twice = delay, twice
        self._ends = [inside(lab.switch, lambda port=host.port: _open(port)) for host in (one, two)]  # type: ignore[misc]
        self._switch = lab.filtered("ip protocol 112 drop")
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._carry, daemon=True)

    def __enter__(self) -> None:
        self._switch.__enter__()
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._switch.__exit__(None, None, None)
        for end in self._ends:
            end.close()

    def _carry(self) -> None:
        order, due = itertools.count(), list[tuple[float, int, socket.socket, bytes]]()
        while not self._stop.is_set():
            for end in select.select(self._ends, [], [], 0.001)[0]:
                frame, sender = end.recvfrom(2048)
                if sender[2] != _OUTGOING and frame[12:14] == b"\x08\x00" and frame[23] == _VRRP:
                    other = next(each for each in self._ends if each is not end)
                    for _ in range(1 + (random.random() < self._twice)):
                        at = time.monotonic() + random.uniform(0, self._delay)
                        heapq.heappush(due, (at, next(order), other, frame))
            while due and due[0][0] <= time.monotonic():
                _, _, end, frame = heapq.heappop(due)
                end.send(frame)


def _open(port: str) -> socket.socket:
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    end.bind((port, 3))
    return end
