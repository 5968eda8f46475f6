"""Make text from a host, a client or the Kubernetes API safe to store, log and print, and format values."""

import re
from collections.abc import Sequence

ELLIPSIS = "..."

QUOTATION = re.compile("«(?P<source>[^:«»]*): [^«»]*(?P<end>»?)")
"""Matches the result of `quoted`, also after it was cut."""
_FIRST_WORD = re.compile(r'\A[^\s"]+')


def quoted(source: str, text: str) -> str:
    """Mark text that can contain a secret, such as a log line or a diff, so that only an admin gets it.

    `source` says what the text is, in several words. If it is a host's name instead, that host gets the text too.
    """
    return f"«{source}: {text.replace('«', '<').replace('»', '>')}»"


def printable(text: str, limit: int = 1000) -> str:
    r"""Return `text` as one line of at most `limit` characters that a terminal shows instead of obeying.

    Line breaks, terminal escapes, bidirectional overrides and other invisible characters are written out as in Python
    (`\n`, `\x1b`, `\u202e`). Longer text is cut and ends with "...". Applying the function twice changes nothing more.
    """
    text = text[: limit + 1]  # one character more shows that it is too long
    if not text.isprintable():
        text = "".join(_escape_if_invisible(character) for character in text)
    if len(text) <= limit:
        return text
    shortened = text[: max(0, limit - len(ELLIPSIS))] + ELLIPSIS
    return shortened[:limit]  # the limit may be shorter than the ellipsis


def _escape_if_invisible(character: str) -> str:
    if character.isprintable():
        return character
    return character.encode("unicode_escape").decode()


def one_line(text: str, limit: int = 1000) -> str:
    """Return `printable` text in which semicolons separate the former lines, for messages that people read."""
    return printable(text[: 2 * limit].rstrip("\r\n").replace("\n", "; ").replace("\t", " "), limit)


def join_nonempty(separator: str, *parts: str) -> str:
    """Join the parts that are not empty."""
    return separator.join(part for part in parts if part)


def abridged(text: str, limit: int) -> str:
    """Return at most `limit` characters of an error. The middle is left out, because the cause comes last.

    No word or quoted string without spaces is split, because a part of a secret would not be recognized and hidden.
    """
    if len(text) <= limit:
        return text
    half = (limit - len(ELLIPSIS)) // 2
    return _without_last_word(text[:half]) + ELLIPSIS + _without_first_word(text[-half:])


def _without_first_word(text: str) -> str:
    return _FIRST_WORD.sub("", text)


def _without_last_word(text: str) -> str:
    reversed_text = text[::-1]
    return _without_first_word(reversed_text)[::-1]


def printable_lines(text: str, limit: int = 1 << 20) -> str:
    """Return text of at most `limit` characters in which each line is `printable`. The line breaks stay."""
    lines = text[: limit + 1].replace("\t", " ").split("\n")
    text = "\n".join(printable(line, limit + 1) for line in lines)
    return text if len(text) <= limit else text[: max(0, limit - len(ELLIPSIS))] + ELLIPSIS


def duration(seconds: float) -> str:
    """Format a duration with kubectl's units: 12s, 3m, 5h, 2d."""
    for size, unit in ((86400.0, "d"), (3600.0, "h"), (60.0, "m")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f}{unit}"
    return f"{max(0.0, seconds):.0f}s"


def is_number(text: str) -> bool:
    """Return whether `text` is a whole number of at most 18 ASCII digits. `int` refuses very long ones."""
    return text.isascii() and text.isdecimal() and len(text) <= 18


def format_names(names: Sequence[str], most: int = 5) -> str:
    """Join names with commas. Beyond `most` names, end with "and N more"."""
    more = f" and {len(names) - most} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more


def first_lines(lines: Sequence[str], most: int = 20) -> list[str]:
    """Return at most `most` of the lines, followed by "and N more" if there are more."""
    if len(lines) <= most:
        return list(lines)
    return [*lines[:most], f"and {len(lines) - most} more"]
