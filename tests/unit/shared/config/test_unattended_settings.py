"""`patches` and `notifications` in cluster.yaml."""

import pytest
from kubefort.config import host_files, loader
from kubefort.errors import InvalidInput
from kubefort.migrations import last_release
from kubefort.model.settings.cluster import Cluster
from kubefort.model.settings.patches import PatchSettings

HEADER = "apiVersion: kubefort.dev/v1\nkind: Cluster\n"
DESTINATION = "notifications: {destinations: [{name: chat, urlFile: url}]}"


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("patches: {windows: [sometimes]}", "patches.windows[0]"),
        ("patches: {delayHours: -1}", "patches.delayHours"),
        ("patches: {binariesUrl: 'https://me:S3CRET@example.org'}", "patches.binariesUrl"),
        ("patches: {registry: example.org}", "patches.registry"),
        ("notifications: {destinations: [{name: a, urlFile: 'slack://S3CRET'}]}", "destinations[0].urlFile"),
        ("notifications: {destinations: [{name: a, urlFile: a}, {name: a, urlFile: b}]}", "destinations[0].name"),
        ("notifications: {heartbeatUrlFile: 'https://example.org/S3CRET'}", "heartbeatUrlFile"),
        ("notifications: {errorAfterMinutes: 0}", "errorAfterMinutes"),
    ],
)
def test_an_invalid_value_is_named_and_not_quoted(text, path):
    errors = loader.problems(HEADER + text, "cluster.yaml").errors
    assert path in errors[0]
    assert "S3CRET" not in str(errors)


@pytest.mark.parametrize("content", ["", "S3CRET", "json://a/S3CRET\njson://b"])
def test_a_file_must_have_one_url(tmp_path, content):
    (tmp_path / "url").write_text(content)
    file, _ = loader.parse((HEADER + DESTINATION).encode(), "cluster.yaml")
    with pytest.raises(InvalidInput, match="not one URL") as raised:
        host_files.read(file, tmp_path)
    assert "S3CRET" not in str(raised.value)


@pytest.mark.parametrize("check", [True, False, None])
def test_a_complete_file_keeps_what_init_has_chosen(check):
    running = Cluster("v1.36.2", patches=PatchSettings(check=check, binaries_url="https://mirror.example.org"))
    resolved = loader.resolve(f"{HEADER}complete: true".encode(), "cluster.yaml", loader.Running(running))
    assert resolved.file.patches == running.patches


def test_an_agent_of_the_last_release_does_not_hold_back_these_settings():
    assert last_release.unknown_settings({"patches": {"check": True}, "notifications": {"errorAfterMinutes": 1}}) == []
