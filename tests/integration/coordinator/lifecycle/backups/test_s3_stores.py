"""How stores differ. The fake store is the HTTP proxy of the client, so that it sees each host name without DNS."""

import contextlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import S3
from kubefort_coordinator.lifecycle.backups import s3_keys
from kubefort_coordinator.lifecycle.backups.s3 import Bucket

from tests.support.servers.registry import Reply, Request, Server, redirect, serving

XML = {"Content-Type": "application/xml"}
LISTING = Reply(headers=XML, body=b"<ListBucketResult><Name>backups</Name></ListBucketResult>")
STORED = Reply(headers={"ETag": '"1"'})


@pytest.fixture(autouse=True)
def user_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "access")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    for name in ("AWS_SESSION_TOKEN", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "a.tar").write_bytes(b"data")
    return tmp_path / "a.tar"


@contextlib.contextmanager
def store(handle: Callable[[Request], Reply], region: str = "") -> Iterator[tuple[Bucket, Server]]:
    with serving(handle) as server:
        settings = S3("backups", "http://store.invalid", region)
        yield Bucket(settings, "prod", s3_keys.of_user(), {"HTTP_PROXY": server.url}), server


def error(status: int, code: str, more: str = "", headers: dict[str, str] | None = None) -> Reply:
    return Reply(status, XML | (headers or {}), f"<Error><Code>{code}</Code><Message/>{more}</Error>".encode())


def accept(request: Request) -> Reply:
    return LISTING if request.method == "GET" else STORED


def signed_region(request: Request) -> str:
    return str(re.findall(r"/([^/]+)/s3/aws4_request", request.headers["Authorization"])[0])


def uploads(server: Server) -> list[str]:
    return [request.path for request in server.requests if request.method == "PUT"]


async def test_temporary_keys_are_sent_with_their_token(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with store(accept, "a") as (bucket, server):
        monkeypatch.setenv("AWS_SESSION_TOKEN", "from-the-environment")
        await bucket.contents()
        monkeypatch.delenv("AWS_ACCESS_KEY_ID")
        monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
        monkeypatch.setenv("AWS_PROFILE", "prod")
        (tmp_path / "keys").write_text("[prod]\naws_access_key_id=a\naws_secret_access_key=b\naws_session_token=c")
        await bucket.contents()
    assert server.received("X-Amz-Security-Token") == ["from-the-environment", "c"]


async def test_the_token_does_not_follow_a_redirect(monkeypatch: pytest.MonkeyPatch) -> None:
    def handle(request: Request) -> Reply:
        return LISTING if "other.invalid" in request.path else redirect("http://other.invalid/")

    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    with store(handle, "a") as (bucket, server):
        await bucket.contents()
    assert server.received("X-Amz-Security-Token") == ["token", None]


@pytest.mark.parametrize("region", ["", "a"])
async def test_a_store_with_only_virtual_host_buckets(file: Path, region: str) -> None:
    def handle(request: Request) -> Reply:
        is_virtual = urlsplit(request.path).hostname == "backups.store.invalid"
        return accept(request) if is_virtual else error(403, "SecondLevelDomainForbidden")

    with store(handle, region) as (bucket, server):
        await bucket.put(file)
        count = len(server.requests)
        assert await bucket.contents() == []
    assert uploads(server)[-1] == "http://backups.store.invalid/prod/a.tar"
    assert len(server.requests) == count + 1, "the route is remembered"


async def test_the_error_has_the_refusal_for_the_virtual_host_too() -> None:
    def handle(request: Request) -> Reply:
        is_virtual = urlsplit(request.path).hostname == "backups.store.invalid"
        return error(403, "InvalidAccessKeyId" if is_virtual else "SecondLevelDomainForbidden")

    with store(handle) as (bucket, _), pytest.raises(KubefortError, match="InvalidAccessKeyId"):
        await bucket.contents()


async def test_nothing_is_uploaded_to_a_store_that_ignores_the_host_name(file: Path) -> None:
    def handle(request: Request) -> Reply:
        path = urlsplit(request.path).path
        if path.startswith("/backups"):
            return error(403, "AccessDenied")
        buckets = b"<ListAllMyBucketsResult><Bucket><Name>backups</Name></Bucket></ListAllMyBucketsResult>"
        return Reply(headers=XML, body=buckets) if path == "/" else STORED

    with store(handle, "a") as (bucket, server), pytest.raises(KubefortError):
        await bucket.put(file)
    assert uploads(server) == ["http://store.invalid/backups/prod/a.tar"]


WRONG_REGION = {
    "in-the-body": error(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>"),
    "in-a-header": error(301, "PermanentRedirect", headers={"x-amz-bucket-region": "eu-west-1"}),
}


@pytest.mark.parametrize("region", ["us-east-1", "eu-west-1"])
@pytest.mark.parametrize("refusal", WRONG_REGION)
async def test_a_store_that_refuses_to_tell_the_location(file: Path, region: str, refusal: str) -> None:
    def handle(request: Request) -> Reply:
        if "location" in request.path:
            return error(403, "AccessDenied")
        return accept(request) if signed_region(request) == region else WRONG_REGION[refusal]

    with store(handle) as (bucket, server):
        await bucket.put(file)
    assert (len(uploads(server)), signed_region(server.requests[-1])) == (1, region)


async def test_the_hint_names_the_region_if_another_one_is_set() -> None:
    with store(lambda _: WRONG_REGION["in-the-body"], "a") as (bucket, _), pytest.raises(KubefortError) as failure:
        await bucket.contents()
    assert "eu-west-1" in failure.value.hint


@pytest.mark.parametrize(
    ("completion", "is_stored"),
    [
        (
            Reply(headers=XML, body=b"<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"),
            True,
        ),
        (error(200, "InternalError"), False),
        (Reply(headers=XML, body=b"  "), False),
    ],
    ids=["completed", "error-in-the-body", "cut-off"],
)
async def test_a_multipart_upload_counts_only_if_it_is_completed(
    file: Path, completion: Reply, is_stored: bool
) -> None:
    def handle(request: Request) -> Reply:
        if request.method != "POST":
            return accept(request)
        if "uploadId" in request.path:
            return completion
        begun = b"<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        return Reply(headers=XML, body=begun)

    file.write_bytes(bytes(6 << 20))
    outcome = contextlib.nullcontext() if is_stored else pytest.raises(KubefortError)
    with store(handle, "a") as (bucket, server), outcome:
        await bucket.put(file)
    assert server.requests[-1].method == ("POST" if is_stored else "DELETE")
