"""Cut long lists into pages, so that the size of an answer to the page does not grow with the fleet."""

import math
import re
from collections.abc import Mapping, Sequence
from typing import Any

Data = dict[str, Any]
"""JSON data for the page."""
Params = Mapping[str, str]
"""The parameters in the page's URL fragment."""

SIZE = 50


def number(params: Params, default: int = 1) -> int:
    """Return the requested page, counted from 1."""
    text = params.get("page", "")
    return int(text) if re.fullmatch("[1-9][0-9]{0,5}", text) else default


def describe(wanted: int, matched: int) -> Data:
    """Describe the page `wanted` of `matched` items, or the last page if there are fewer."""
    last_page = max(1, math.ceil(matched / SIZE))
    return {"number": max(1, min(wanted, last_page)), "size": SIZE, "matched": matched}


def offset(page_number: int) -> int:
    """Return the position of a page's first item in the whole list."""
    return (page_number - 1) * SIZE


def cut[T](items: Sequence[T], wanted: int) -> tuple[Sequence[T], Data]:
    """Return the items of a page, and its description."""
    page = describe(wanted, len(items))
    start = offset(page["number"])
    return items[start : start + SIZE], page


def matches(params: Params, *texts: str) -> bool:
    """Return whether one of `texts` contains the typed filter, ignoring case."""
    typed = params.get("q", "").strip().lower()
    return not typed or any(typed in text.lower() for text in texts)
