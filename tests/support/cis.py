"""Read docs/reference/cis.md, and evaluate its checks on a description of a host."""

import re
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple

from kubefort.config.cis import CHECKS
from kubefort.model.settings.cluster import FlagValue

from tests.support.paths import REPOSITORY

PAGE = REPOSITORY / "docs/reference/cis.md"


class Row(NamedTuple):
    """`result` is Pass, Exception, or the status of a check that is left to the operator."""

    id: str
    subject: str
    requirement: str
    result: str


def rows() -> list[Row]:
    found = []
    for line in re.findall(r"^\| (\d.*) \|$", PAGE.read_text(), re.MULTILINE):
        check, subject, cell, *status = line.split(" | ")
        requirement, exception, _ = cell.partition(": [exception]")
        result = "Exception" if exception else status[0] if status else "Pass"
        found.append(Row(check.removesuffix(" (manual)"), subject, requirement, result))
    return found


def exceptions() -> set[str]:
    return {row.id for row in rows() if row.result == "Exception"}


def parse_flags(words: Iterable[str]) -> dict[str, FlagValue]:
    pairs = [word[2:].partition("=")[::2] for word in words if word.startswith("--")]
    return {name: tuple(value for other, value in pairs if other == name) for name, _ in pairs}


def failed_settings(commands: Mapping[str, Iterable[str]], configs: Mapping[str, Mapping[str, object]]) -> set[str]:
    """Return the checks that fail for these command lines and configuration files, both by component."""
    flags = {name: parse_flags(words) for name, words in commands.items()}
    return {each.id for each in CHECKS if each.failing(flags[each.component], configs.get(each.component, {}))}


def file_rows() -> list[Row]:
    return [row for row in rows() if row.subject.startswith("`/")]


def failed_files(files: Mapping[str, tuple[int, str]]) -> tuple[set[str], set[str]]:
    """Return the checks that fail for these files (path → mode, user:group), and the checks that match no file."""
    failed, unmatched = set(), set()
    for row in file_rows():
        patterns = re.findall(r"`(.+?)`", row.subject)
        found = [stat for path, stat in files.items() if any(fnmatchcase(path, each) for each in patterns)]
        match = re.fullmatch(r"Mode at most (\d+)|Owner (\S+)", row.requirement)
        assert match, row
        if not found:
            unmatched.add(row.id)
        if any(mode & ~int(match[1], 8) if match[1] else owner != match[2] for mode, owner in found):
            failed.add(row.id)
    return failed, unmatched
