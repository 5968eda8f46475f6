"""Persist this router's sequence number, and the highest one received from each peer, across restarts.

The exact number is written at every advertisement to a memory-mapped file in /run, which survives SIGKILL. A second
file is written to disk every few minutes, with a number higher than any that is sent before the next write. After a
power loss that also resets the clock, the router resumes from that number, so its peers do not see a replay.
"""

import mmap
import os
import struct
import time
from pathlib import Path

import msgspec
lazy from kubefort.system import files  # only the child process loads it

from kubefort_agent.vip import auth, codec
from kubefort_agent.vip.realtime import IMMEDIATELY, log_warning

_SAVE_INTERVAL_S = 300.0
# How far the number on disk is ahead of the last one sent. The upper 32 bits of a sequence number are seconds.
_AHEAD = int(2 * _SAVE_INTERVAL_S) << 32
_NUMBER = struct.Struct("=Q")


class _Saved(msgspec.Struct, frozen=True):
    # The file on disk. The keys of `seen` are "ADDRESS/KEY_ID".
    sent: int
    seen: dict[str, int]


class SequenceStore:
    """Stores sequence numbers in the two files. Raises OSError if the directories are not usable."""

    def __init__(self, run_dir: Path, state_dir: Path) -> None:
        run_dir.mkdir(parents=True, exist_ok=True)
        self._path = state_dir / "sequence.json"
        with (run_dir / "sequence").open("a+b") as file:
            size = file.seek(0, os.SEEK_END)
            if size != _NUMBER.size:
                file.truncate(_NUMBER.size)
            self._mapped_file = mmap.mmap(file.fileno(), _NUMBER.size)
        # When `save` is due.
        self.deadline = IMMEDIATELY
        self._writer_pid: int | None = None

    def restore(self, sequence: auth.Sequence, verifier: auth.Verifier) -> None:
        """Restore the saved state. After a reboot, resume from the advanced number on disk."""
        (sequence.last,) = _NUMBER.unpack(self._mapped_file[:])
        try:
            saved = msgspec.json.decode(self._path.read_bytes(), type=_Saved)
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
            log_warning(f"cannot load {self._path}, starting the sequence number from the clock: {error}")
            return
        if sequence.last == 0:
            # The file in /run is new, so the host has rebooted.
            sequence.last = saved.sent
        for name, number in saved.seen.items():
            address, _, key_id = name.rpartition("/")
            verifier.seen[codec.pack_address(address), int(key_id)] = number

    def next(self, sequence: auth.Sequence) -> int:
        """Take the next sequence number and record it."""
        number = sequence.next(time.time())
        self.record(sequence)
        return number

    def record(self, sequence: auth.Sequence) -> None:
        """Record the sequence number that was just used."""
        self._mapped_file[:] = _NUMBER.pack(sequence.last)

    def save(self, now: float, sequence: auth.Sequence, verifier: auth.Verifier) -> None:
        """Write the file on disk in a child process. An fsync can take seconds, and advertisements cannot wait."""
        self.deadline = now + _SAVE_INTERVAL_S
        verifier.forget_removed_keys()
        content = self.content(sequence, verifier)
        self.reap()
        if self._writer_pid is not None:
            # The previous write has not finished.
            return
        # Fork instead of starting a thread, which would compete with the event loop for the GIL.
        self._writer_pid = os.fork()
        is_child = self._writer_pid == 0
        if is_child:
            try:
                self._write(content)
            finally:
                os._exit(0)

    def reap(self) -> None:
        """Reap the child process if it has exited."""
        if self._writer_pid is None:
            return
        exited_pid, _ = os.waitpid(self._writer_pid, os.WNOHANG)
        if exited_pid:
            self._writer_pid = None

    def content(self, sequence: auth.Sequence, verifier: auth.Verifier) -> bytes:
        """Encode the content of the file on disk."""
        seen = {
            f"{codec.format_address(source)}/{key_id}": number for (source, key_id), number in verifier.seen.items()
        }
        return msgspec.json.encode(_Saved((sequence.last + _AHEAD) % (1 << 64), seen))

    def _write(self, content: bytes) -> None:
        try:
            files.write(self._path, content, mode=0o600)
        except OSError as error:
            log_warning(f"cannot write {self._path}: {error.strerror}")
