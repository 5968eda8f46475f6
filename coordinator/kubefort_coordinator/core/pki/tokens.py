"""Join tokens in kubeadm's format, and a rate limit on failed attempts."""

import collections
import datetime
import hashlib
import hmac
import re
import secrets
import string
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgspec
from kubefort.config.validation import check_labels_and_taints
from kubefort.errors import InvalidInput, Refused
from kubefort.model.access import TOKEN_LIFETIME_S
from kubefort.model.settings.cluster import WORKER, Role, Taint
from kubefort.model.text import printable
from kubefort.pki.ca import BACKDATED
from kubefort.system import log

from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.records.documents import TokenRecord
from kubefort_coordinator.core.util.sampled_log import SampledLog

_TOKEN_FORMAT = re.compile(r"(?P<id>[a-z0-9]{6})\.(?P<secret>[a-z0-9]{16})")
_ALPHABET = string.ascii_lowercase + string.digits
_HINT = "create a new token with `kfctl token create`"
_MAX_LABELS = 64
_MAX_QUOTED_LENGTH = 63
_WINDOW_S = 60.0
_TRIES_PER_ADDRESS = 10
_TRIES_PER_TOKEN = 60


def _random_text(length: int) -> str:
    return "".join(secrets.choice(_ALPHABET) for _ in range(length))


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


class _FailedAttempt(NamedTuple):
    time: float
    address: str
    token_id: str


class RateLimit:
    """Counts failed attempts in the last minute, per address and per token ID.

    An attacker thus cannot guess a secret from many addresses, or lock out hosts that use another token.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._failures: collections.deque[_FailedAttempt] = collections.deque()

    def check(self, address: str, id: str) -> None:
        """Raise Refused if there were too many failures from `address`, or from all addresses for the token `id`."""
        while self._failures and self._failures[0].time < self._clock() - _WINDOW_S:
            self._failures.popleft()
        from_address = sum(1 for failure in self._failures if failure.address == address)
        for_token = sum(1 for failure in self._failures if failure.token_id == id)
        if from_address >= _TRIES_PER_ADDRESS or for_token >= _TRIES_PER_TOKEN:
            raise Refused("too many invalid tokens in the last minute", "wait a minute, then retry with a valid token")

    def failed(self, address: str, id: str) -> None:
        self._failures.append(_FailedAttempt(self._clock(), address, id))


class Tokens:
    """Creates, checks and consumes join tokens. Only a hash of each token's secret is stored."""

    def __init__(self, records: Records, clock: Callable[[], float] = time.time) -> None:
        self._records = records
        self._clock = clock
        self._limit = RateLimit()
        self._log = SampledLog(log.get("tokens"))

    def create(
        self,
        role: Role,
        lifetime_s: float = 0.0,
        uses: int = 0,
        *,
        host: str = "",
        created_by: str = "",
        labels: Mapping[str, str] | None = None,
        taints: tuple[Taint, ...] = (),
        pool: str = "",
    ) -> str:
        """Return a new token, and delete long-expired ones.

        As in the API request, a `lifetime_s` or `uses` of 0 selects the default: 24 hours, and one use.
        See TokenRecord for the other arguments.
        """
        if lifetime_s < 0 or uses < 0:
            raise InvalidInput("a token's lifetime and number of uses must not be negative")
        if host and uses > 1:
            raise InvalidInput(f"a token for the host {host} can be used only once", "omit --uses")
        labels = dict(labels or {})
        if len(labels) + len(taints) > _MAX_LABELS:
            raise InvalidInput(f"a token can have at most {_MAX_LABELS} labels and taints")
        if problems := [problem.message for problem in check_labels_and_taints("", labels, taints)]:
            raise InvalidInput("; ".join(problems))
        if pool:
            self._require_pool(pool, role)
        self._delete_long_expired()

        # kubeadm's format is abcdef.0123456789abcdef: a public ID and a secret.
        id = _random_text(6)
        secret = _random_text(16)
        now = self._clock()
        record = TokenRecord(
            id=id,
            secret_sha256=_hash(secret),
            role=role,
            uses_left=uses or 1,
            expires=now + (lifetime_s or TOKEN_LIFETIME_S),
            host=host,
            created_by=created_by,
            labels=labels,
            taints=taints,
            created=now,
            pool=pool,
        )
        self._records.put_token(record)
        return f"{id}.{secret}"

    def _require_pool(self, name: str, role: Role) -> None:
        """Raise InvalidInput unless hosts of this role can join the pool, and Refused if there is no cluster."""
        if role != WORKER:
            raise InvalidInput("only workers can be in a pool", "omit --pool or --role")
        cluster = self._records.require_cluster().cluster
        if cluster.node_pool(name) is None:
            names = ", ".join(pool.name for pool in cluster.node_pools) or "none"
            raise InvalidInput(
                f"unknown pool {printable(name, _MAX_QUOTED_LENGTH)} (the cluster has {names})",
                "add the pool to nodePools in cluster.yaml, and run `kfctl apply -f cluster.yaml`",
            )

    def valid(self) -> list[TokenRecord]:
        """Return the tokens that have uses left and have not expired."""
        now = self._clock()
        return [token for token in self._records.tokens() if token.uses_left > 0 and token.expires > now]

    def _delete_long_expired(self) -> None:
        for record in self._records.tokens():
            if record.expires < self._clock() - TOKEN_LIFETIME_S:
                self._records.delete_token(record.id)

    def check(self, token: str, address: str, *, spent_before: bool = False) -> TokenRecord:
        """Return the record of a valid token. Otherwise count a failure for `address`; raise Refused or InvalidInput.

        With `spent_before`, accept a token that has no uses left: the caller is retrying after a lost response.
        """
        # Only a well-formed token has an ID. Any other text could be a secret, and is neither kept nor logged.
        match = _TOKEN_FORMAT.fullmatch(token)
        id = match["id"] if match else ""
        try:
            self._limit.check(address, id)
            try:
                return self._require_valid(token, spent_before=spent_before)
            except Refused, InvalidInput:
                self._limit.failed(address, id)
                raise
        except (Refused, InvalidInput) as error:
            self._log.warning("join token refused", address, token_id=id, error=error.message)
            raise

    def _require_valid(self, token: str, *, spent_before: bool) -> TokenRecord:
        """Return the record of a valid token, or raise InvalidInput or Refused. See `check` for `spent_before`."""
        match = _TOKEN_FORMAT.fullmatch(token)
        if match is None:
            raise InvalidInput("malformed token (expected the format abcdef.0123456789abcdef)", _HINT)
        record = self._records.token(match["id"])
        # Compare hashes even for an unknown ID, so that the response time does not reveal which IDs exist.
        expected_hash = record.secret_sha256 if record else _hash("")
        is_secret_correct = hmac.compare_digest(_hash(match["secret"]), expected_hash)
        if record is None or not is_secret_correct:
            raise Refused("this token is invalid", _HINT)
        if record.expires <= self._clock():
            moment = datetime.datetime.fromtimestamp(record.expires, datetime.UTC)
            raise Refused(f"this token expired at {moment:%Y-%m-%d %H:%M:%S} UTC", _HINT)
        # A token that was created while the clock was ahead would stay valid for longer than its lifetime.
        if record.created > self._clock() + BACKDATED.total_seconds():
            moment = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
            raise Refused(
                f"this token is not valid before {moment:%Y-%m-%d %H:%M:%S} UTC, when it was created",
                f"check the coordinator's clock; if it is right, {_HINT}",
            )
        if record.uses_left < 1 and not spent_before:
            raise Refused("this token has no uses left", _HINT)
        return record

    def consume(self, record: TokenRecord) -> None:
        """Count one use of a token. Call this in the transaction that registers the host."""
        self._records.put_token(msgspec.structs.replace(record, uses_left=record.uses_left - 1))
