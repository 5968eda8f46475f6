"""No message shows an exception as Python would, and none ends where its cause should be."""

import ast
import asyncio
import errno
import re

import pytest
import requests
import urllib3
from kubefort.errors import Unavailable, describe

from tests.support.sources import parsed

SUSPECT = re.compile(r"!r[}:]|\brepr\(|\{\w+ or |except[^:]*TimeoutError[^:]* as ")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (TimeoutError(), "timed out"),
        (EOFError(), "EOFError"),
        (ValueError("bad", 7), "bad: 7"),
        (OSError(errno.ENOENT, "No such file or directory", "/etc/x"), "/etc/x: No such file or directory"),
        (Unavailable("no answer", "try again"), "no answer\ntry again"),
    ],
)
def test_describe(error: Exception, text: str) -> None:
    assert describe(error) == text


async def test_a_refused_connection_reads_the_same_from_every_library() -> None:
    with pytest.raises(ConnectionError) as plain:
        await asyncio.open_connection("127.0.0.1", 1)
    with pytest.raises(urllib3.exceptions.MaxRetryError) as retried:
        urllib3.PoolManager(retries=0).request("GET", "http://127.0.0.1:1/")
    with requests.Session() as session, pytest.raises(requests.ConnectionError) as wrapped:
        session.get_adapter("http://").send(requests.Request("GET", "http://127.0.0.1:1/").prepare())
    assert {describe(each.value) for each in (plain, retried, wrapped)} == {"Connection refused"}


def misuses(tree: ast.Module) -> list[int]:
    """Return the lines that take the repr of a caught exception, or print one that may be a timeout without text."""
    found = []
    for handler in ast.walk(tree):
        if isinstance(handler, ast.ExceptHandler) and handler.name and handler.type:
            name = handler.name
            wrong = [f"{{{name}!r}}", f"repr({name})", f"{{{name} or "]  # an exception is always true
            if "TimeoutError" in ast.unparse(handler.type):
                wrong.append(f"{{{name}}}")
            found += [handler.lineno for each in wrong if each in ast.unparse(handler)]
    return found


def test_product_code_describes_exceptions() -> None:
    trees = parsed(("agent", "coordinator", "proto"), only_if=SUSPECT.search)
    assert [f"{path}:{line}" for path, tree in trees for line in misuses(tree)] == []


@pytest.mark.parametrize("text", ["{error!r}", "{repr(error)}", "{error or 0}", "{error}"])
def test_a_misuse_is_found(text: str) -> None:
    kind = "TimeoutError" if text == "{error}" else "OSError"
    code = f"try: pass\nexcept {kind} as error: print(f'failed: {text}')"
    assert SUSPECT.search(code)
    assert misuses(ast.parse(code)) == [2]
