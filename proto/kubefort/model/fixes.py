"""The fix of a finding, as data that a person can read and a script can run."""

from __future__ import annotations

import shlex
from typing import Literal

from kubefort.model.status import AgentReport

Kind = Literal["run", "inspect", "power-on", "by-hand", "wait"]
"""run: the command repairs the problem. inspect: the command changes nothing, and shows more. power-on: switch `host`
on, or reconnect it. by-hand: a person must do what the description says. wait: the problem ends by itself."""


class Fix(AgentReport, frozen=True):
    """One way to resolve a finding. A finding lists the least harmful one first.

    arguments    the command, such as ("kfctl", "node", "unpause", "w1"); for "by-hand", a word in capitals, such as
                 FILE, stands for a value that only the operator knows
    host         the host on which to do it, as root; empty for wherever kfctl works
    description  when or why to do it; without `arguments`, what to do
    destructive  it discards data, a key or a host's membership, or cuts the power of a host that may be running
    """

    kind: Kind
    arguments: tuple[str, ...] = ()
    host: str = ""
    description: str = ""
    destructive: bool = False

    def __str__(self) -> str:
        """Return the line that kfctl prints."""
        is_script = self.arguments[:2] == _SHELL
        command = self.arguments[2] if is_script else shlex.join(self.arguments)
        text = "    # ".join(filter(None, (command, self.description)))
        return f"on {self.host}: {text}" if self.host and self.kind != "power-on" else text


_SHELL = ("sh", "-c")


def kfctl(*arguments: str, when: str = "", host: str = "", destructive: bool = False) -> Fix:
    """Return the fix that runs kfctl with these arguments."""
    return Fix("run", ("kfctl", *arguments), host, when, destructive)


def run(*arguments: str, when: str = "", host: str = "", destructive: bool = False) -> Fix:
    """Return the fix that runs another command, such as kubectl."""
    return Fix("run", arguments, host, when, destructive)


def inspect(*arguments: str, shows: str = "", host: str = "") -> Fix:
    """Return a command that only shows more about the problem."""
    return Fix("inspect", arguments, host, shows)


def by_hand(description: str, *arguments: str, host: str = "", destructive: bool = False) -> Fix:
    """Return a step that needs a person, with the command that helps, if there is one."""
    return Fix("by-hand", arguments, host, description, destructive)


def power_on(host: str, description: str) -> Fix:
    return Fix("power-on", host=host, description=description)


def wait(description: str) -> Fix:
    return Fix("wait", description=description)


def script(line: str) -> tuple[str, ...]:
    """Return the arguments that run a line in a shell. Quote what comes from a host with `shlex.quote`."""
    return (*_SHELL, line)
