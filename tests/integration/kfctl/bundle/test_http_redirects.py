"""What kfctl's HTTP client and the coordinator's S3 client send after a redirect, and where they stop."""

import hashlib
from pathlib import Path

import pytest
from kfctl.bundle import download
from kubefort.errors import KubefortError, Refused, Unavailable
from kubefort.model.settings.cluster import S3
from kubefort_coordinator.lifecycle.backups import s3_keys
from kubefort_coordinator.lifecycle.backups.s3 import Bucket

from tests.support.servers.registry import KeyPair, Reply, Request, Server, redirect, serving

ORDINARY = {"Accept": "application/json", "Range": "bytes=5-", "If-Range": '"v1"'}
CREDENTIALS = {"Authorization": "Bearer secret", "Cookie": "session=secret"}
each_code = pytest.mark.parametrize("code", [301, 302, 303, 307, 308])


def get(url: str) -> bytes:
    with download.opened(url, ORDINARY | CREDENTIALS) as response:
        return response.read()


def last_headers(server: Server) -> dict[str, str]:
    return {name: value for name in ORDINARY | CREDENTIALS if (value := server.received(name)[-1])}


def content(_: Request) -> Reply:
    return Reply(body=b"content")


@each_code
def test_a_redirect_within_the_origin_keeps_every_header(code: int) -> None:
    with serving(lambda request: content(request) if request.path == "/b" else redirect("../b", code)) as server:
        assert get(f"{server.url}/a/a") == b"content"
    assert last_headers(server) == ORDINARY | CREDENTIALS


@each_code
def test_a_redirect_to_another_port_drops_only_credentials(code: int) -> None:
    with serving(content) as target, serving(lambda _: redirect(target.url, code)) as front:
        assert get(front.url) == b"content"
    assert last_headers(target) == ORDINARY


def test_a_redirect_to_another_host_drops_only_credentials() -> None:
    def route(request: Request) -> Reply:
        other = server.url.replace("http://127.0.0.1", "//localhost")
        return content(request) if request.path == "/b" else redirect(f"{other}/b")

    with serving(route) as server:
        assert get(server.url) == b"content"
    assert last_headers(server) == ORDINARY


@each_code
def test_a_checksum_file_is_not_fetched_after_a_downgrade_to_http(code: int, keys: KeyPair) -> None:
    with (
        serving(content) as target,
        serving(lambda _: redirect(target.url, code), keys) as front,
        pytest.raises(Refused),
    ):
        download.text(front.url)
    assert (len(front.requests), target.requests) == (1, [])


def test_a_file_with_a_known_checksum_follows_a_downgrade_without_a_token(keys: KeyPair, tmp_path: Path) -> None:
    with serving(content) as target, serving(lambda _: redirect(target.url), keys) as front:
        tokens = {front.url: "Bearer front", target.url: "Bearer target"}
        download.download(front.url, tmp_path / "file", hashlib.sha256(b"content").hexdigest(), tokens)
    assert (tmp_path / "file").read_bytes() == b"content"
    assert (front.received("Authorization"), target.received("Authorization")) == (["Bearer front"], [None])


@pytest.mark.parametrize("direct", ["127.0.0.1", "example.org,127.0.0.0/8"])
def test_proxy_credentials_do_not_reach_a_host_that_bypasses_the_proxy(
    direct: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(content) as target, serving(lambda _: redirect(target.url)) as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//user:secret@"))
        monkeypatch.setenv("no_proxy", direct)
        assert get("http://downloads.invalid/a") == b"content"
    assert proxy.received("Proxy-Authorization") == ["Basic dXNlcjpzZWNyZXQ="]
    assert target.received("Proxy-Authorization") == [None]


def test_a_signed_url_is_requested_unchanged_and_kept_out_of_errors() -> None:
    signed = "/a%2Fb%7E//c?X-Amz-Credential=a%2Fb&X-Amz-Signature=secret%2B%3d~+"
    with (
        serving(lambda _: Reply(403)) as target,
        serving(lambda _: redirect(target.url + signed)) as front,
        pytest.raises(download.HttpError) as raised,
    ):
        get(front.url)
    assert [request.path for request in target.requests] == [signed]
    assert target.url in raised.value.message
    assert "secret" not in raised.value.message


def test_an_unreachable_redirect_target_is_named() -> None:
    with serving(lambda _: redirect("http://127.0.0.1:9/a")) as front, pytest.raises(Unavailable) as raised:
        get(front.url)
    assert "http://127.0.0.1:9" in raised.value.message


def test_the_body_of_a_redirect_is_not_read() -> None:
    with serving(content) as target:
        endless = Reply(307, {"Location": target.url, "Content-Length": str(1 << 50)})
        with serving(lambda _: endless) as front:
            assert get(front.url) == b"content"


@pytest.mark.parametrize("location", ["/loop", "longer/"])
def test_endless_redirects_fail(location: str) -> None:
    with serving(lambda _: redirect(location)) as server, pytest.raises(download.HttpError) as raised:
        get(server.url)
    assert raised.value.code == 307
    assert len(server.requests) <= 11


@pytest.mark.parametrize(
    "location", ["file:///etc/passwd", "ftp://127.0.0.1:9/a", "http://[", "http://127.0.0.1:99999/", None]
)
def test_an_invalid_location_fails_without_a_retry(location: str | None) -> None:
    with serving(lambda _: redirect(location) if location else Reply(307)) as server, pytest.raises(KubefortError):
        download.text(server.url)
    assert len(server.requests) == 1


def bucket_at(server: Server, directory: Path) -> Bucket:
    credentials = directory / "credentials"
    credentials.write_text("[default]\naws_access_key_id = id\naws_secret_access_key = secret\n")
    return Bucket(S3("backups", server.url, region="us-east-1"), "cluster", s3_keys.in_file(credentials))


@each_code
async def test_a_redirected_s3_write_fails(code: int, tmp_path: Path) -> None:
    """A gateway that redirects to its login page, which returns 200, has stored and deleted nothing."""
    snapshot = tmp_path / "snapshot"
    snapshot.write_bytes(b"data")
    with serving(content) as login, serving(lambda _: redirect(login.url, code)) as gateway:
        bucket = bucket_at(gateway, tmp_path)
        with pytest.raises(KubefortError):
            await bucket.put(snapshot)
        with pytest.raises(KubefortError):
            await bucket.remove("snapshot")
    assert login.requests == []


async def test_a_redirected_s3_read_drops_its_credentials(tmp_path: Path) -> None:
    empty = Reply(body=b"<ListBucketResult><Name>backups</Name></ListBucketResult>")
    with serving(lambda _: empty) as target, serving(lambda _: redirect(target.url)) as gateway:
        assert await bucket_at(gateway, tmp_path).contents() == []
    assert gateway.received("Authorization") != [None]
    assert target.received("Authorization") == [None]


async def test_an_s3_read_does_not_follow_a_downgrade_to_http(keys: KeyPair, tmp_path: Path) -> None:
    """The listing decides which snapshots count as uploaded, and so which older ones are deleted."""
    empty = Reply(body=b"<ListBucketResult><Name>backups</Name></ListBucketResult>")
    with (
        serving(lambda _: empty) as target,
        serving(lambda _: redirect(target.url), keys) as gateway,
        pytest.raises(Refused),
    ):
        await bucket_at(gateway, tmp_path).contents()
    assert target.requests == []
