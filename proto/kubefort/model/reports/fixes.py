"""The fix of a finding, as data that a person can read and a script can run."""

import re
import shlex
from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec.structs import replace

from kubefort.model.hosts.status import AgentReport
from kubefort.model.text import join_nonempty

Kind = Literal["run", "inspect", "power-on", "by-hand", "wait"]
"""run: the command repairs the problem. inspect: the command changes nothing, and shows more. power-on: switch `host`
on, or reconnect it. by-hand: a person must do what the description says. wait: the problem ends by itself."""

MAX_HOSTS = 10
"""A finding has fixes for at most this many hosts. Once they are repaired, it names the next ones."""

UNSAFE_NAME = "NAME"
"""Stands for a name that is not safe in a command. Such a command is left to a person."""


class Fix(AgentReport, frozen=True):
    """One way to resolve a finding. A finding lists alternatives, the least harmful one first.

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
        note = self.description
        if self.destructive:
            note = join_nonempty(": ", "DESTRUCTIVE", note)
        text = join_nonempty("    # ", command, note)
        # A host is not powered on from its own shell, and the description already names it.
        if self.host and self.kind != "power-on":
            return f"on {self.host}: {text}"
        return text


Fixes = tuple[Fix, ...]

KUBECTL_SYSTEM = ("kubectl", "-n", "kube-system")
_SHELL = ("sh", "-c")


def kfctl(*arguments: str, when: str = "", host: str = "", destructive: bool = False) -> Fix:
    """Return the fix that runs kfctl with these arguments."""
    return Fix("run", ("kfctl", *arguments), host, when, destructive)


def run(*arguments: str, when: str = "", host: str = "", destructive: bool = False) -> Fix:
    """Return the fix that runs another command, such as kubectl."""
    return Fix("by-hand" if UNSAFE_NAME in arguments else "run", arguments, host, when, destructive)


def inspect(*arguments: str, shows: str = "", host: str = "") -> Fix:
    """Return a command that only shows more about the problem."""
    return Fix("by-hand" if UNSAFE_NAME in arguments else "inspect", arguments, host, shows)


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


def hinted(hint: str) -> Fixes:
    """Return the hint of an error or a refusal as a step for a person, or () if there is none."""
    return (by_hand(hint),) if hint else ()


def shell(line: str, shows: str = "", host: str = "{host}") -> Fix:
    """Return a line for the shell of a host that only shows more. Without `host`, it is a template for `filled`."""
    return inspect(*script(line), shows=shows, host=host)


def logs(component: str, host: str | None = None) -> Fix:
    """Return the command that shows the last lines of a component's log, on one host or on all."""
    host_flag = ("--host", host) if host else ()
    return inspect("kfctl", "logs", component, *host_flag, "--tail", "50")


def system_pods(app: str | None = None, shows: str = "") -> Fix:
    """Return the command that lists the pods in kube-system, or those whose label k8s-app is `app`."""
    selector = ("-l", f"k8s-app={app}") if app else ()
    return inspect(*KUBECTL_SYSTEM, "get", "pods", *selector, "-o", "wide", shows=shows)


def journal(unit: str, host: str) -> Fix:
    return inspect("journalctl", "-u", unit, "-n", "50", host=host)


def host_details(host: str) -> Fix:
    """Return the command that shows everything that the coordinator knows about a host."""
    return inspect("kfctl", "nodes", host, "-o", "json")


def of_silent_agent(host: str) -> Fixes:
    """Return the fixes for an agent that does not answer although its host does."""
    return (
        shell("systemctl status kubefort-agent; journalctl -u kubefort-agent -n 50", host=host),
        run("systemctl", "restart", "kubefort-agent", when="if it has stopped or hangs", host=host),
    )


def readmit(host: str) -> Fix:
    """Return the steps that give a host a new client certificate."""
    next_step = f"then run the printed command on {host}, as root; the node is preserved"
    return by_hand(next_step, "kfctl", "node", "readmit", host)


def filled(templates: Iterable[Fix], **values: object) -> Fixes:
    """Replace fields such as {host} in constant fixes. The values must be safe in a shell, as host names are."""
    return tuple(
        replace(
            template,
            arguments=tuple(word.format(**values) for word in template.arguments),
            host=template.host.format(**values),
            description=template.description.format(**values),
        )
        for template in templates
    )


def ordered(todo: Iterable[Fix]) -> Fixes:
    """Return the fixes without repetitions: those that power a host on first, and the destructive ones last."""
    unique = dict.fromkeys(todo)
    return tuple(sorted(unique, key=lambda fix: (fix.destructive, fix.kind != "power-on")))


def merged(fixes_by_host: Sequence[Fixes]) -> Fixes:
    """Return all fixes of the first host, and those of the next hosts that repair something. See MAX_HOSTS."""
    todo = list(fixes_by_host[0])
    for host_fixes in fixes_by_host[1:MAX_HOSTS]:
        todo += [fix for fix in host_fixes if fix.kind in ("run", "power-on")]
    return ordered(todo)


def argument(name: str) -> str:
    """Return a name that the API server does not validate, for use in a command; or "NAME" if that is not safe."""
    return name if re.fullmatch(r"\w[\w.-]{0,252}", name, re.ASCII) else UNSAFE_NAME
