"""Enrolment tokens in kubeadm's form, and how often somebody may guess."""

from __future__ import annotations

import collections
import datetime
import hashlib
import hmac
import re
import secrets
import string
import time
from collections.abc import Callable

import msgspec
from kubefort.errors import InvalidInput, Refused
from kubefort.model.cluster import Role

from kubefort_coordinator.state.records import Records, TokenRecord

LIFETIME_S = 24 * 3600.0
_FORM = re.compile(r"([a-z0-9]{6})\.([a-z0-9]{16})")
_ALPHABET = string.ascii_lowercase + string.digits
_HINT = "make a new one with `kfctl token create`"
_WINDOW_S = 60.0
_TRIES_PER_ADDRESS = 10
_TRIES_PER_TOKEN = 60


def _random(length: int) -> str:
    return "".join(secrets.choice(_ALPHABET) for _ in range(length))


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


class RateLimit:
    """Counts failures in the last minute: of each address, and of all addresses together for each token's public half.

    So nobody guesses a secret from many addresses, and nobody who guesses keeps others with another token out.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._failures: collections.deque[tuple[float, str, str]] = collections.deque()

    def check(self, address: str, id: str) -> None:
        """Raises Refused where `address` failed too often, or everybody together with the token `id`."""
        while self._failures and self._failures[0][0] < self._clock() - _WINDOW_S:
            self._failures.popleft()
        own = sum(each == address for _, each, _ in self._failures)
        same = sum(each == id for _, _, each in self._failures)
        if own >= _TRIES_PER_ADDRESS or same >= _TRIES_PER_TOKEN:
            raise Refused("too many wrong tokens in the last minute", "wait a minute, then try again with a right one")

    def failed(self, address: str, id: str) -> None:
        self._failures.append((self._clock(), address, id))


class Tokens:
    """Makes and spends tokens. The secret half is kept as a hash only."""

    def __init__(self, records: Records, clock: Callable[[], float] = time.time) -> None:
        self._records = records
        self._clock = clock
        self._limit = RateLimit()

    def create(self, role: Role, lifetime_s: float = 0.0, uses: int = 0) -> str:
        """A new token; 0 stands for 24 hours, and for one use. Expired ones are forgotten."""
        if lifetime_s < 0 or uses < 0:
            raise InvalidInput("a token's lifetime and number of uses are not negative")
        for old in self._records.tokens():
            if old.expires < self._clock() - LIFETIME_S:
                self._records.delete_token(old.id)
        id, secret = _random(6), _random(16)
        expires = self._clock() + (lifetime_s or LIFETIME_S)
        self._records.put_token(TokenRecord(id, _hash(secret), role, uses or 1, expires))
        return f"{id}.{secret}"

    def check(self, token: str, address: str, *, spent_before: bool = False) -> TokenRecord:
        """The record of a good token that `address` shows; raises Refused or InvalidInput, and counts the failure.

        With `spent_before` (the caller's answer got lost) it may be used up.
        """
        id = token.partition(".")[0]
        self._limit.check(address, id)
        try:
            return self._check(token, spent_before)
        except (Refused, InvalidInput):
            self._limit.failed(address, id)
            raise

    def _check(self, token: str, spent_before: bool) -> TokenRecord:
        found = _FORM.fullmatch(token)
        if found is None:
            raise InvalidInput("a token looks like abcdef.0123456789abcdef", _HINT)
        record = self._records.token(found[1])
        right = hmac.compare_digest(_hash(found[2]), record.secret_sha256 if record else _hash(""))
        if record is None or not right:
            raise Refused("this token is wrong", _HINT)
        if record.expires <= self._clock():
            moment = datetime.datetime.fromtimestamp(record.expires, datetime.timezone.utc)
            raise Refused(f"this token expired at {moment:%Y-%m-%d %H:%M:%S} UTC", _HINT)
        if record.uses_left < 1 and not spent_before:
            raise Refused("this token is used up", _HINT)
        return record

    def consume(self, record: TokenRecord) -> None:
        """One use less; to be called in the transaction that registers the host."""
        self._records.put_token(msgspec.structs.replace(record, uses_left=record.uses_left - 1))
