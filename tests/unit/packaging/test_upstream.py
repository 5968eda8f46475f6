"""`make outdated`, against a local imitation of GitHub's API."""

import json
from collections.abc import Iterator

import pytest
import upstream

from tests.support.kfctl.download_site import Site, serving_site


def tags_path(name: str) -> str:
    project = upstream.PROJECTS[name]
    return f"/repos/{project.repository}/git/matching-refs/tags/{project.prefix}"


def image_path(name: str) -> str:
    return f"/repos/docker-library/official-images/contents/library/{name}"


def release(github: Site, name: str, *versions: str) -> None:
    references = json.loads(github.files.get(tags_path(name), b"[]"))
    for version in versions:
        references.append({"ref": f"refs/tags/{upstream.PROJECTS[name].prefix}{version.removeprefix('v')}"})
    github.files[tags_path(name)] = json.dumps(references).encode()


@pytest.fixture
def github(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """An upstream whose newest releases are the pinned ones."""
    monkeypatch.delenv("GITHUB_TOKEN", raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving_site() as site:
        for name, pinned in upstream.pins().items():
            if name in upstream.PROJECTS:
                release(site, name, "0.0.1", *pinned)
            else:
                site.files[image_path(name)] = f"Maintainers: A\n\nTags: 99, {', '.join(pinned)}, lts\n".encode()
        yield site


def run(github: Site, capsys: pytest.CaptureFixture[str]) -> tuple[int, list[tuple[str, str]]]:
    """Return the exit code, and the name and status of each pin that is not current."""
    code = upstream.main(["--api", github.base, "-o", "json"])
    results = json.loads(capsys.readouterr().out)
    return code, [(result["name"], result["status"]) for result in results if result["status"] != "current"]


def test_current_pins_pass_and_previews_do_not_count(github: Site, capsys: pytest.CaptureFixture[str]) -> None:
    release(github, "helm", "99.0.0-rc.1")
    assert run(github, capsys) == (0, [])


def test_only_official_images_lack_a_project() -> None:
    assert upstream.pins().keys() ^ upstream.PROJECTS.keys() == {"haproxy", "nginx", "busybox"}


@pytest.mark.parametrize("name", upstream.PROJECTS)
def test_a_newer_patch_passes_a_pin(github: Site, capsys: pytest.CaptureFixture[str], name: str) -> None:
    oldest = upstream.pins()[name][0]
    newer = f"{oldest.removeprefix('v').rpartition('.')[0]}.100"  # as text, it sorts before most patches
    release(github, name, newer)
    assert upstream.main(["--api", github.base]) == 1
    assert capsys.readouterr().out.splitlines()[:-1] == [f"passed: {name} {oldest}: upstream has {newer}"]


def test_a_new_minor_version_passes_only_the_newest_pin_that_follows_it(
    github: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    release(github, "containerd", "2.99.0")
    release(github, "helm", "4.99.0")
    assert run(github, capsys) == (1, [("helm", "passed")])


def test_an_image_that_is_no_longer_built_is_passed(github: Site, capsys: pytest.CaptureFixture[str]) -> None:
    github.files[image_path("nginx")] = b"Tags: 1.98-alpine, stable-alpine\n"
    assert run(github, capsys) == (1, [("nginx", "passed")])


@pytest.mark.parametrize("body", [None, b"<html>", b'{"message": "API rate limit exceeded"}', b"[]"])
def test_no_answer_is_no_success(github: Site, capsys: pytest.CaptureFixture[str], body: bytes | None) -> None:
    for path in (tags_path("local-path"), image_path("busybox")):
        del github.files[path]
        if body is not None:
            github.files[path] = body
    assert run(github, capsys) == (2, [("local-path", "unknown"), ("busybox", "unknown")])
