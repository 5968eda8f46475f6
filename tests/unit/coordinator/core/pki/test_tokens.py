"""Test the format, lifetime, uses and rate limit of join tokens."""

import re
from pathlib import Path

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort_coordinator.core.pki.tokens import RateLimit, Tokens
from kubefort_coordinator.core.state.records.access import Records
from kubefort_coordinator.core.state.store.sqlite import SqliteStore


class Clock:
    def __init__(self) -> None:
        self.now = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def records(tmp_path: Path) -> Records:
    return Records(SqliteStore(tmp_path / "db"))


@pytest.fixture
def tokens(records: Records, clock: Clock) -> Tokens:
    return Tokens(records, clock)


def test_token_has_kubeadm_format_and_only_its_hash_is_stored(tokens: Tokens, records: Records) -> None:
    token = tokens.create("worker")
    assert re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", token)
    body = records.store.get("token", token[:6])
    assert body is not None
    assert token[7:].encode() not in body
    assert tokens.check(token, "a").role == "worker"


@pytest.mark.parametrize("token", ["", "abc", "ABCDEF.0123456789abcdef", "abcdef.0123456789abcdefg", "abcdef.0123\n"])
def test_malformed_token_is_invalid_input(tokens: Tokens, token: str) -> None:
    with pytest.raises(InvalidInput, match="malformed"):
        tokens.check(token, "a")


def test_a_wrong_secret_is_refused(tokens: Tokens) -> None:
    token = tokens.create("worker")
    with pytest.raises(Refused, match="token is invalid"):
        tokens.check(token[:7] + "0" * 16, "a")


def test_expired_token_error_includes_expiry_time(tokens: Tokens, clock: Clock) -> None:
    token = tokens.create("worker", lifetime_s=60)
    clock.now += 61
    with pytest.raises(Refused, match="expired at 2027-01-15 08:01:00 UTC") as caught:
        tokens.check(token, "a")
    assert "kfctl token create" in caught.value.hint


def test_token_is_refused_after_its_last_use(tokens: Tokens) -> None:
    token = tokens.create("worker", uses=2)
    tokens.consume(tokens.check(token, "a"))
    tokens.consume(tokens.check(token, "a"))
    with pytest.raises(Refused, match="no uses left"):
        tokens.check(token, "a")
    assert tokens.check(token, "a", spent_before=True).uses_left == 0


def test_address_is_limited_to_ten_failures_per_minute() -> None:
    clock = Clock()
    limit = RateLimit(clock)
    for _ in range(10):
        limit.check("a", "token")
        limit.failed("a", "token")
    with pytest.raises(Refused, match="too many"):
        limit.check("a", "token")
    limit.check("b", "token")
    clock.now += 61
    limit.check("a", "token")


def test_distributed_guessing_is_limited_without_blocking_other_tokens(tokens: Tokens) -> None:
    good, other = tokens.create("worker"), tokens.create("worker")
    for number in range(60):
        with pytest.raises(Refused, match="token is invalid"):
            tokens.check(f"{other[:6]}.{number:016}", f"host-{number}")
    with pytest.raises(Refused, match="too many"):
        tokens.check(other, "another")
    assert tokens.check(good, "another").role == "worker"


def test_valid_token_does_not_count_against_rate_limit(tokens: Tokens) -> None:
    token = tokens.create("worker")
    for _ in range(30):
        tokens.check(token, "a")


def test_long_expired_tokens_are_deleted(tokens: Tokens, records: Records, clock: Clock) -> None:
    tokens.create("worker", lifetime_s=1)
    clock.now += 3 * 24 * 3600
    fresh = tokens.create("worker")
    assert [record.id for record in records.tokens()] == [fresh[:6]]
