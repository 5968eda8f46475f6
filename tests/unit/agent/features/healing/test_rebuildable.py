"""Moving damaged state aside: once for each damage, with an event, and within limits."""

from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort.errors import Refused
from kubefort.model.hosts.reasons import STATE_MOVED_ASIDE
from kubefort_agent.features.healing import rebuildable
from kubefort_agent.features.healing.rebuildable import Rebuildable
from kubefort_agent.system import Host

HOME = Path("/var/lib/thing")
STATE, DATABASE, LAYERS = Rebuildable("meta/data", HOME), HOME / "meta/db", HOME / "layers"
Place = Callable[[str, str], Path]


def kept(host: Host) -> dict[str, str]:
    directory = host.path(HOME / rebuildable.DIRECTORY)
    return {str(path.relative_to(directory)): path.read_text() for path in directory.rglob("*") if path.is_file()}


async def test_files_and_directories_are_kept_with_one_event(host: Host, place: Place) -> None:
    events: list[tuple[str, tuple[str, ...]]] = []
    host.event = lambda reason, _, lines: events.append((reason, lines))
    moved, other = [place(str(DATABASE), "a"), place(f"{LAYERS}/1", "b")], place(f"{HOME}/meta/other", "c")
    assert await STATE.move_aside(host, [LAYERS, HOME / "absent", DATABASE], "it is damaged")
    assert kept(host) == {"1-meta%2Fdata/meta/db": "a", "1-meta%2Fdata/layers/1": "b"}
    assert [path.exists() for path in (*moved, other)] == [False, False, True]
    assert events == [(STATE_MOVED_ASIDE, (str(LAYERS), str(DATABASE)))]


async def test_state_is_moved_again_only_after_a_recovery(host: Host, place: Place) -> None:
    assert not await STATE.move_aside(host, [DATABASE], "it is absent")
    place(str(DATABASE), "first")
    assert await STATE.move_aside(host, [DATABASE], "")
    second, restarted = place(str(DATABASE), "second"), Host(host.root)
    assert not await STATE.move_aside(restarted, [DATABASE], "")
    assert (second.exists(), rebuildable.tried(host, HOME), rebuildable.tried(host, Path("/other"))) == (
        True,
        [STATE],
        [],
    )
    await STATE.recovered(restarted)
    assert await STATE.move_aside(restarted, [DATABASE], "")
    assert sorted(kept(host).values()) == ["first", "second"]


async def test_only_the_newest_copies_are_kept(host: Host, place: Place) -> None:
    for number in range(rebuildable.MAX_COPIES + 3):
        place(str(DATABASE), str(number))
        await STATE.move_aside(host, [DATABASE], "")
        await STATE.recovered(host)
    assert sorted(map(int, kept(host).values())) == list(range(3, rebuildable.MAX_COPIES + 3))


async def test_large_copy_stays_until_the_recovery(host: Host, place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rebuildable, "MAX_BYTES", 5)
    place(f"{HOME}/{rebuildable.DIRECTORY}/my-notes/a", "of the owner")
    place(str(DATABASE), "too large")
    await STATE.move_aside(host, [DATABASE], "")
    assert sorted(kept(host).values()) == ["of the owner", "too large"]
    await STATE.recovered(host)
    assert list(kept(host).values()) == ["of the owner"]


async def test_nothing_is_moved_while_a_file_system_is_mounted_in_it(host: Host, place: Place) -> None:
    database = place(str(DATABASE), "a")
    place(f"{LAYERS}/1/volume/row", "precious")
    place("/proc/self/mounts", f"/dev/sdb {LAYERS}/1/volume ext4 rw 0 0\n")
    with pytest.raises(Refused):
        await STATE.move_aside(host, [DATABASE, LAYERS], "")
    assert database.exists()
    assert not STATE.was_tried(host)
