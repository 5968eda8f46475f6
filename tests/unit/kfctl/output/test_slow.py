import sys
import threading

import pytest
from kfctl.output.slow import note_if_slow


@pytest.mark.parametrize(
    ("is_terminal", "after_s", "expected"), [(True, 0.0, "Waiting.\n"), (True, 3600.0, ""), (False, 0.0, "")]
)
def test_only_a_slow_block_on_a_terminal_prints(capsys, monkeypatch, is_terminal, after_s, expected):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    before = set(threading.enumerate())
    with note_if_slow("Waiting.", after_s):
        timers = set(threading.enumerate()) - before
        for timer in timers:
            timer.join(0.1 if after_s else None)
    for timer in timers:
        timer.join()
    assert capsys.readouterr().err == expected
