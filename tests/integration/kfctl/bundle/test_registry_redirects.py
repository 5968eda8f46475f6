"""Pull images from Debian's docker-registry through a server that redirects every request, as registry.k8s.io does."""

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from click.testing import CliRunner
from kfctl.bundle.download import HttpError
from kfctl.bundle.registry import Reference, RegistryClient
from kfctl.bundle.verify import verify
from kfctl.main import cli
from kubefort.errors import Refused
from kubefort.model.network import policies

from tests.support.servers import mirror
from tests.support.servers.images import TAG, assert_archive, push, push_enforcer
from tests.support.servers.registry import KeyPair, Reply, Request, Server, docker_registry, redirect, serving

each_format = pytest.mark.parametrize("repository", mirror.FORMATS)


def pull_and_check(url: str, repository: str, directory: Path, architecture: str = "amd64") -> None:
    reference = f"registry.k8s.io/{repository}:{TAG}"
    RegistryClient(url).pull(Reference.parse(reference), directory / "image.tar", architecture)
    assert_archive(directory / "image.tar", reference, architecture)


def challenge(issuer: Server, service: str, repository: str) -> Reply:
    fields = f'realm="{issuer.url}/token",service="{service}",scope="repository:{repository}:pull"'
    return Reply(401, {"WWW-Authenticate": f"Bearer {fields}"})


@pytest.fixture(scope="module")
def storage(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("storage")


@pytest.fixture(scope="module")
def public(storage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a registry that requires no token."""
    with docker_registry(tmp_path_factory.mktemp("public"), storage) as url:
        for repository, image_format in (("oci", "oci"), ("docker", "docker"), ("etcd", "docker")):
            push(url, repository, image_format)
        push_enforcer(url)
        yield url


@pytest.fixture(scope="module")
def issuer(keys: KeyPair) -> Iterator[Server]:
    """A token server that lets everyone pull."""

    def issue(request: Request) -> Reply:
        query = parse_qs(urlsplit(request.path).query)
        token = keys.token(query["service"][0], query["scope"][0].split(":")[1])
        return Reply(body=json.dumps({"token": token}).encode())

    with serving(issue) as server:
        yield server


@pytest.fixture(scope="module")
def bucket(storage: Path) -> Iterator[Server]:
    """An object store with the registries' blobs. Like S3 at a signed URL, it rejects an Authorization header."""

    def read(request: Request) -> Reply:
        if "Authorization" in request.headers:
            return Reply(400)
        return Reply(body=(storage / request.path.lstrip("/")).read_bytes())

    with serving(read) as server:
        yield server


@pytest.fixture(scope="module")
def protected(
    public: str, storage: Path, issuer: Server, bucket: Server, keys: KeyPair, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """The URL of a registry with the same images that requires a token and redirects blob requests to `bucket`."""
    token = {"realm": f"{issuer.url}/token", "service": "backend", "issuer": "test"}
    auth = {"token": {**token, "rootcertbundle": str(keys.certificate)}}
    middleware = {"storage": [{"name": "redirect", "options": {"baseurl": bucket.url}}]}
    with docker_registry(tmp_path_factory.mktemp("protected"), storage, auth=auth, middleware=middleware) as url:
        yield url


@each_format
@pytest.mark.parametrize("code", [301, 302, 303, 307, 308])
def test_pull_through_a_redirect(public: str, repository: str, code: int, tmp_path: Path) -> None:
    with serving(lambda request: redirect(public + request.path, code)) as front:
        pull_and_check(front.url, repository, tmp_path)


@each_format
def test_pull_through_a_chain_with_a_relative_location(public: str, repository: str, tmp_path: Path) -> None:
    def route(request: Request) -> Reply:
        if request.path.startswith("/region/"):
            return redirect(public + request.path.removeprefix("/region"))
        return redirect(f"/region{request.path}", 302)

    with serving(route) as front:
        pull_and_check(front.url, repository, tmp_path, "arm64")


@each_format
def test_a_token_goes_only_to_the_redirect_target_that_asked_for_it(
    protected: str, issuer: Server, bucket: Server, repository: str, tmp_path: Path
) -> None:
    issuer.requests.clear()
    bucket.requests.clear()
    with serving(lambda request: redirect(protected + request.path)) as front:
        pull_and_check(front.url, repository, tmp_path)
    assert set(front.received("Authorization")) == {None}
    assert issuer.received("Authorization") == [None]
    assert bucket.received("Authorization") == [None] * 3


def test_each_origin_of_a_chain_gets_its_own_token(protected: str, issuer: Server, tmp_path: Path) -> None:
    def route(request: Request) -> Reply:
        authorized = "Authorization" in request.headers
        return redirect(protected + request.path) if authorized else challenge(issuer, "front", "oci")

    with serving(route) as front:
        pull_and_check(front.url, "oci", tmp_path)
    assert len(set(front.received("Authorization")) - {None}) == 1


def test_a_challenge_for_a_blob_is_answered(public: str, protected: str, tmp_path: Path) -> None:
    with serving(
        lambda request: redirect((protected if "/blobs/" in request.path else public) + request.path)
    ) as front:
        pull_and_check(front.url, "oci", tmp_path)


def test_a_rejected_token_is_requested_only_once(issuer: Server, tmp_path: Path) -> None:
    with (
        serving(lambda _: challenge(issuer, "backend", "oci")) as backend,
        serving(lambda request: redirect(backend.url + request.path)) as front,
        pytest.raises(HttpError) as raised,
    ):
        pull_and_check(front.url, "oci", tmp_path)
    assert raised.value.code == 401
    assert [value is not None for value in backend.received("Authorization")] == [False, True]


def test_a_manifest_is_not_fetched_after_a_downgrade_to_http(issuer: Server, keys: KeyPair, tmp_path: Path) -> None:
    with (
        serving(lambda _: challenge(issuer, "backend", "oci")) as backend,
        serving(lambda request: redirect(backend.url + request.path), keys) as front,
        pytest.raises(Refused),
    ):
        pull_and_check(front.url, "oci", tmp_path)
    assert backend.requests == []


def test_bundle_create_works_when_every_source_redirects(protected: str, tmp_path: Path) -> None:
    references = {name: f"registry.k8s.io/{name}:{TAG}" for name in ("etcd", "oci")}
    published = mirror.releases("v1.34.3", "3.5.16", "amd64", {"kubeadm": mirror.kubeadm([*references.values()])})
    with (
        serving(lambda request: Reply(body=published[request.path])) as files,
        serving(lambda request: redirect((protected if "/v2/" in request.path else files.url) + request.path)) as front,
    ):
        sources = [f"--{name}={front.url}" for name in ("registry", "binaries-url", "github-url", "helm-url")]
        result = CliRunner().invoke(cli, ["bundle", "create", "v1.34.3", "--output-dir", str(tmp_path), *sources])
    assert result.exit_code == 0, result.output
    images = {each.ref: each.file for each in verify(tmp_path).artifacts if each.kind == "image"}
    assert images.keys() == {*references.values(), policies.IMAGE}
    for reference, file in images.items():
        assert_archive(tmp_path / file, reference, "amd64")
