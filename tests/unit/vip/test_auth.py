import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.auth import AuthError, Sequence, Verifier
from kubefort_agent.vip.codec import Advertisement, Decoded

A, B, VIP = b"\x0a\0\0\x01", b"\x0a\0\0\x02", b"\x0a\0\0\x64"
KEY, OTHER = bytes(range(32)), bytes(range(1, 33))
NOW = 1_800_000_000.0
YEAR = 365 * 86400.0
ADVERT = Advertisement(3, 51, 200, 100, (VIP,))


def signed(
    sequence: int, key_id: int = 7, key: bytes = KEY, source: bytes = A, advertisement: Advertisement = ADVERT
) -> Decoded:
    return Decoded(advertisement, auth.trailer(key_id, key, sequence, advertisement, source), True)


def verifier(mode: str = "enforce") -> Verifier:
    return Verifier(mode, {7: KEY, 8: OTHER})


def rejection_cause(receiver: Verifier, decoded: Decoded, source: bytes = A, now: float = NOW) -> str:
    try:
        receiver.check(decoded, source, now)
    except AuthError as error:
        return error.cause
    return ""


@pytest.mark.parametrize(
    ("mode", "without", "with_trailer", "forged"),
    [
        ("off", "", "auth-unexpected", "auth-unexpected"),
        ("receive-only", "", "", "auth-forged"),
        ("permissive", "", "", "auth-forged"),
        ("enforce", "auth-missing", "", "auth-forged"),
    ],
)
def test_each_mode_accepts_or_rejects_unsigned_signed_and_forged_advertisements(
    mode: str, without: str, with_trailer: str, forged: str
) -> None:
    assert rejection_cause(verifier(mode), Decoded(ADVERT, b"", True)) == without
    assert rejection_cause(verifier(mode), signed(auth.clock_sequence(NOW))) == with_trailer
    assert rejection_cause(verifier(mode), signed(auth.clock_sequence(NOW), key=OTHER)) == forged


def test_unknown_key_wrong_source_and_modified_advertisement_are_rejected() -> None:
    number = auth.clock_sequence(NOW)
    assert rejection_cause(verifier(), signed(number, key_id=9)) == "auth-key"
    assert rejection_cause(verifier(), signed(number), source=B) == "auth-forged"
    changed = Decoded(Advertisement(3, 51, 255, 100, (VIP,)), signed(number).trailer, True)
    assert rejection_cause(verifier(), changed) == "auth-forged"


def test_replayed_and_reordered_advertisements_are_rejected() -> None:
    receiver, sequence = verifier(), Sequence()
    first, second, third = (signed(sequence.next(NOW)) for _ in range(3))
    assert rejection_cause(receiver, first) == ""
    assert rejection_cause(receiver, first) == "auth-replayed"
    assert rejection_cause(receiver, third) == ""
    assert rejection_cause(receiver, second) == "auth-replayed"


def test_forged_advertisement_does_not_advance_the_sequence_number() -> None:
    receiver = verifier()
    assert rejection_cause(receiver, signed(auth.clock_sequence(NOW + YEAR), key=OTHER)) == "auth-forged"
    assert rejection_cause(receiver, signed(auth.clock_sequence(NOW))) == ""


def test_each_key_has_its_own_sequence_during_rotation() -> None:
    receiver = verifier()
    assert rejection_cause(receiver, signed(auth.clock_sequence(NOW + YEAR))) == ""
    assert rejection_cause(receiver, signed(auth.clock_sequence(NOW), key_id=8, key=OTHER)) == ""


@pytest.mark.parametrize("jump", [-YEAR, YEAR])
def test_clock_jump_on_the_sender_loses_no_advertisement(jump: float) -> None:
    receiver, sequence = verifier(), Sequence()
    for now in (NOW, NOW + 0.1, NOW + jump, NOW + jump + 0.1, NOW + 0.2, NOW + 0.3):
        assert rejection_cause(receiver, signed(sequence.next(now)), now=NOW) == ""


@pytest.mark.parametrize("jump", [-YEAR, YEAR])
def test_clock_jump_on_the_receiver_loses_no_advertisement(jump: float) -> None:
    receiver, sequence = verifier(), Sequence()
    assert rejection_cause(receiver, signed(sequence.next(NOW))) == ""
    assert rejection_cause(receiver, signed(sequence.next(NOW + 0.1)), now=NOW + jump) == ""


def test_check_returns_the_clock_offset() -> None:
    assert verifier().check(signed(auth.clock_sequence(NOW + 2.5)), A, NOW) == pytest.approx(2.5, abs=0.001)


@settings(deadline=None)
@given(st.integers(0, 2**64 - 1), st.integers(1, 2**63 - 1))
def test_serial_arithmetic_wraps(number: int, step: int) -> None:
    later = (number + step) % 2**64
    assert auth.newer(later, number)
    assert not auth.newer(number, later)
    assert not auth.newer(number, number)


@settings(deadline=None)
@given(st.lists(st.floats(0, 4e9), max_size=50))
def test_sequence_number_increases_for_any_clock_values(times: list[float]) -> None:
    sequence = Sequence(auth.clock_sequence(2e9))
    before = sequence.last
    for now in times:
        following = sequence.next(now)
        assert auth.newer(following, before)
        before = following


def test_trailer_verifies_after_encoding_and_decoding() -> None:
    trailer = signed(auth.clock_sequence(NOW)).trailer
    wire = codec.encode(ADVERT, A, B, trailer)
    assert rejection_cause(verifier(), codec.decode(wire, A, B)) == ""


def test_first_sequence_number_comes_from_the_clock_after_2038() -> None:
    assert Sequence().next(3e9) == auth.clock_sequence(3e9)


def test_only_the_sequences_of_removed_keys_are_forgotten() -> None:
    seen = {(A, 6): 1, (A, 7): 2}
    receiver = Verifier("enforce", {7: KEY}, dict(seen))
    receiver.forget_removed_keys()
    assert receiver.seen == {(A, 7): 2}

    without_keys = Verifier("off", {}, dict(seen))
    without_keys.forget_removed_keys()
    assert without_keys.seen == seen
