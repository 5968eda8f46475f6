"""Probing the neighbors survives answers that arrive late."""

import contextlib
import socket
from collections import Counter
from unittest.mock import Mock

import pytest
from kubefort_agent.system.network import neighbors


def test_a_router_may_answer_while_the_answers_are_examined(monkeypatch: pytest.MonkeyPatch) -> None:
    pinger = Mock(expired={"192.0.2.2"}, ttls={}, replies=Counter())
    pinger.refusing.return_value = set()

    def has_answered(_address: str) -> bool:
        pinger.expired.add("192.0.2.3")
        return True

    pinger.has_answered = has_answered
    monkeypatch.setattr(neighbors, "Pinger", lambda **_: contextlib.nullcontext(pinger))
    hosts = [socket.inet_aton("192.0.2.2"), socket.inet_aton("192.0.2.3")]
    assert neighbors.probe(socket.inet_aton("192.0.2.1"), hosts, seconds=0.0) == dict.fromkeys(hosts, True)
