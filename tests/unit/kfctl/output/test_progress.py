import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable

import msgspec
import pytest
from kfctl.output.progress import Json, Lines, follow, raise_unless_succeeded
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.operations.operation import OperationState, PhaseState
from kubefort.model.operations.phases import with_phases
from msgspec.structs import replace

from tests.support.kfctl.cli import json_lines
from tests.support.kfctl.overviews import operation


class Notes:
    """A reporter that records what it receives."""

    def __init__(self) -> None:
        self.states: list[OperationState] = []
        self.notes: list[str] = []

    def state(self, operation: OperationState) -> None:
        self.states.append(operation)

    def note(self, text: str) -> None:
        self.notes.append(text)

    def result(self, text: str, **values: object) -> None:
        self.notes.append(text)

    def close(self) -> None:
        pass


def streams(*each: list[OperationState | Exception]) -> Callable[[], AsyncIterator[OperationState]]:
    """Return a function that opens the given streams in order, one per call."""
    left = iter(each)

    async def open_one() -> AsyncIterator[OperationState]:
        for item in next(left):
            if isinstance(item, Exception):
                raise item
            yield item

    return open_one


async def test_broken_stream_is_reopened_and_reported_once() -> None:
    gone = Unavailable("the coordinator does not answer")
    report = Notes()
    last = await follow(streams([operation(), gone], [gone], [gone], [], [operation("succeeded")]), report, 60)
    assert last.status == "succeeded"
    assert report.notes == ["the coordinator does not answer; retrying"]
    assert [state.status for state in report.states] == ["running", "succeeded"]


async def test_error_other_than_unavailable_is_raised() -> None:
    with pytest.raises(Refused, match="revoked"):
        await follow(streams([operation(), Refused("revoked")]), Notes(), 60)


async def test_timeout_names_what_the_phase_waits_for() -> None:
    with pytest.raises(KubefortError) as caught:
        await follow(streams([operation()], *[[] for _ in range(1000)]), Notes(), 0.05)
    assert caught.value.message == "Join w1 did not finish within 0s; Prepare w1: waiting for w1 to import images"
    assert "kfctl operation watch op-1" in caught.value.hint


async def test_timeout_before_first_phase_names_the_operation() -> None:
    waits = operation(phases=(PhaseState("check", "Check w1"),))
    with pytest.raises(KubefortError) as caught:
        await follow(streams([waits], *[[] for _ in range(1000)]), Notes(), 0.05)
    assert caught.value.message == "Join w1 did not finish within 0s"


async def test_timeout_before_first_state_uses_the_given_description() -> None:
    with pytest.raises(KubefortError, match="waiting for the first state"):
        await follow(streams(*[[] for _ in range(1000)]), Notes(), 0.05, "the first state")


def test_lines_print_each_change_once(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.strftime", lambda _: "12:00:00")
    lines = Lines()
    pending = operation(phases=(PhaseState("check", "Check w1"), PhaseState("prepare", "Prepare w1")))
    started = operation(phases=(PhaseState("check", "Check w1", "running", started=1.0), pending.phases[1]))
    for state in (pending, started, started, operation(), operation()):
        lines.state(state)
    assert capsys.readouterr().out.splitlines() == [
        "12:00:00 Check w1 ... started",
        "12:00:00 Check w1 ... done (2s)",
        "12:00:00 Prepare w1 ... waiting for w1 to import images",
    ]


@pytest.mark.parametrize(
    ("warnings", "expected"),
    [
        ("keep this flag: --ca-cert-hash sha256:1f", ["  Note: keep this flag: --ca-cert-hash sha256:1f"]),
        ("1 warning:\n  w1: [Swap] sda2 is in use", ["  Note: 1 warning:", "    w1: [Swap] sda2 is in use"]),
    ],
)
def test_a_note_is_printed_below_its_phase(capsys: pytest.CaptureFixture[str], warnings, expected) -> None:
    Lines().state(operation(phases=(PhaseState("check", "Check w1", "done", warnings=warnings),)))
    first, *below = capsys.readouterr().out.splitlines()
    assert first.endswith("Check w1 ... done")
    assert below == expected


def test_lines_distinguish_phases_with_same_name(capsys: pytest.CaptureFixture[str]) -> None:
    lines = Lines()
    twice = (PhaseState("objects", "Write", "done", started=1.0, ended=2.0), PhaseState("objects", "Write again"))
    for _ in range(2):
        lines.state(operation(phases=twice))
    assert [line.split(" ", 1)[1] for line in capsys.readouterr().out.splitlines()] == ["Write ... done (1s)"]


def test_json_has_one_object_for_each_change(capsys: pytest.CaptureFixture[str]) -> None:
    report = Json()
    report.state(operation())
    report.note("hello")
    report.result("text for people", host="w1")
    first, second, third = json_lines(capsys.readouterr().out)
    assert first["type"] == "operation"
    assert second == {"type": "note", "message": "hello"}
    assert third == {"type": "result", "host": "w1"}


def test_live_table_shows_what_the_phase_waits_for() -> None:
    from kfctl.output.live_table import Live
    from rich.console import Console

    live = Live()
    checked = PhaseState("check", "Check w1", "done", warnings="1 warning:\n  w1: [Swap] /dev/sda2 is in use")
    live._operation = operation(phases=(checked, *operation().phases[1:]))
    console = Console(width=120, record=True, file=None, force_terminal=False, quiet=False)
    with console.capture() as captured:
        console.print(live)
    text = captured.get()
    assert "Join w1 (op-1)" in text
    assert "Prepare w1" in text
    assert "waiting for w1 to import images" in text
    assert "Note: 1 warning:\n    w1: [Swap] /dev/sda2 is in use" in text


def test_live_table_collapses_finished_phases_on_short_terminal() -> None:
    from kfctl.output.live_table import Live
    from rich.console import Console

    phases = tuple(PhaseState(f"p{n}", f"Phase {n}", "done" if n < 28 else "pending") for n in range(30))
    live, console = Live(), Console(width=80, height=24, force_terminal=False)
    for status, first in (("running", False), ("succeeded", True)):
        live._operation = msgspec.structs.replace(operation(), phases=phases, status=status)
        with console.capture() as captured:
            console.print(live)
        lines = [line.strip() for line in captured.get().splitlines()]
        assert any("Phase 28" in line for line in lines)
        assert any(line.endswith("Phase 0") for line in lines) is first
        assert (len(lines) < 24) is not first


def test_aborted_operation_raises_and_succeeded_does_not() -> None:
    raise_unless_succeeded(operation("succeeded"))
    with pytest.raises(KubefortError, match="the operation was aborted"):
        raise_unless_succeeded(operation("aborted"))


def test_json_prints_only_the_changed_phases_of_a_large_operation(capsys: pytest.CaptureFixture[str]) -> None:
    phases = tuple(PhaseState("step", f"Do {number}") for number in range(500))
    first, report = OperationState("upgrade-1", "upgrade", "Upgrade", "running", phases), Json()
    second = with_phases(first, [(300, PhaseState("step", "Do 300", "running"))])
    for state in (first, second, replace(second, status="aborted")):
        report.state(state)
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [(line["type"], line.get("position")) for line in lines] == [
        ("operation", None),
        ("phase", 300),
        ("operation", None),
    ]


@pytest.mark.parametrize("then", ["succeeds", "is stuck", "disconnects"])
async def test_time_in_the_queue_for_downloads_does_not_count(then: str) -> None:
    queued = msgspec.structs.replace(operation(), phases=(PhaseState("prepare", "Prepare", "running", queued=True),))
    passed: list[bool] = []

    async def states() -> AsyncIterator[OperationState]:
        if not passed:
            yield queued
            await asyncio.sleep(0.3)
            passed.append(True)
        if then == "disconnects":
            raise Unavailable("gone")
        yield operation("succeeded") if then == "succeeds" else operation()
        await asyncio.Event().wait()

    with contextlib.nullcontext() if then == "succeeds" else pytest.raises(KubefortError):
        await follow(states, Notes(), 0.2)
    assert passed
