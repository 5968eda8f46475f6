"""A diff names every line that is lost, and never shows a credential."""

from collections.abc import Callable
from pathlib import Path

import pytest
from kubefort_agent.core.resources.file import MAX_ADDED_LINES, File, text_difference
from kubefort_agent.system import Host

PATH = Path("/etc/example")


@pytest.mark.parametrize(
    "text",
    [
        'password = "hunter2"',
        '  auth = "hunter2=="',
        '{"identitytoken": "hunter2"}',
        "    - --oidc-client-secret=hunter2",
        "    client-key-data: hunter2",
        "Environment=AWS_SECRET_ACCESS_KEY=hunter2",
        "Environment=HTTPS_PROXY=http://me:hunter2@proxy:3128",
        "    - name: DB_PASSWORD\n      value: hunter2",
        "    - name: DSN\n      value: hunter2",
        'Environment="DSN=a hunter2"',
        "token: |\n  hunter2",
        'Authorization = ["Basic hunter2"]',
        "    stats auth admin:hunter2",
        "-----BEGIN EC PRIVATE KEY-----\nhunter2\n-----END EC PRIVATE KEY-----",
    ],
)
async def test_credentials_are_never_shown(host: Host, place: Callable[[str, str], Path], text: str) -> None:
    for old, new in ((text, "other"), ("other", text), (text, text.replace("hunter2", "hunter22"))):
        place(str(PATH), old)
        whole_file = await File(PATH, new.encode()).diff(host)
        by_line = text_difference(PATH, old.encode(), new.encode())
        assert (len(whole_file), len(by_line) >= 2) == (1, True)
        assert "hunter2" not in f"{whole_file} {by_line}"


@pytest.mark.parametrize(
    "line",
    [
        "- --enable-bootstrap-token-auth=true",
        "- --authorization-mode=Node,RBAC",
        "- --service-account-key=/etc/kubernetes/pki/sa.key",
        "- --initial-cluster-token=abc",
        "authorization:",
        "image: example.org/a@sha256:" + "ab" * 32,
    ],
)
def test_other_settings_are_shown(line: str) -> None:
    assert text_difference(PATH, line.encode(), b"") == [f"{PATH}: -{line}"]


def test_long_diff_shows_every_lost_line() -> None:
    old = [*(f"old {number}" for number in range(60)), "same", "---lost"]
    new = [*(f"new {number}" for number in range(60)), "same"]
    lines = text_difference(PATH, "\n".join(old).encode(), "\n".join(new).encode())
    assert {f"{PATH}: -{line}" for line in old if line != "same"} <= {*lines}
    assert len(lines) == 61 + MAX_ADDED_LINES + 1


async def test_undo_restores_a_symlink(host: Host, place: Callable[[str, str], Path]) -> None:
    target = place("/etc/target", "mine")
    host.path(PATH).symlink_to("target")
    resource = File(PATH, b"other")
    (step,) = await resource.undo(host)
    await resource.apply(host)
    await step.run(host)
    assert (host.path(PATH).readlink(), target.read_text()) == (Path("target"), "mine")
