"""Pull images from Debian's docker-registry through a server that redirects every request, as registry.k8s.io does."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from click.testing import CliRunner
from kfctl.bundle.download import HttpError
from kfctl.bundle.registry import Reference, Registry
from kfctl.bundle.verify import verify
from kfctl.main import cli
from kubefort.errors import Refused

from tests.support.servers.registry import KeyPair, Reply, Request, Server, docker_registry, redirect, serving

_OCI, _DOCKER = "application/vnd.oci.image", "application/vnd.docker"
# repository → media types of its index, manifests, configs and layers
FORMATS = {
    "oci": (
        f"{_OCI}.index.v1+json",
        f"{_OCI}.manifest.v1+json",
        f"{_OCI}.config.v1+json",
        f"{_OCI}.layer.v1.tar+gzip",
    ),
    "docker": (
        f"{_DOCKER}.distribution.manifest.list.v2+json",
        f"{_DOCKER}.distribution.manifest.v2+json",
        f"{_DOCKER}.container.image.v1+json",
        f"{_DOCKER}.image.rootfs.diff.tar.gzip",
    ),
}
TAG = "3.5.16-0"
each_format = pytest.mark.parametrize("repository", FORMATS)


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def tar_of(*names: str) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name in names:
            tar.addfile(tarfile.TarInfo(name))
    return buffer.getvalue()


def image(architecture: str) -> tuple[bytes, list[bytes]]:
    """Return the config and the two compressed layers of the test image."""
    layers = [tar_of("base"), tar_of(architecture)]
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{sha256(layer)}" for layer in layers]}
    config = {"os": "linux", "architecture": architecture, "rootfs": rootfs, "history": [{}, {}]}
    return json.dumps(config).encode(), [gzip.compress(layer, mtime=0) for layer in layers]


def push(url: str, repository: str, image_format: str) -> None:
    """Push the test image for two architectures (OCI distribution specification, "Push")."""
    index_type, manifest_type, config_type, layer_type = FORMATS[image_format]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def put(target: str, content_type: str, data: bytes) -> None:
        opener.open(urllib.request.Request(target, data, {"Content-Type": content_type}, method="PUT")).close()

    def descriptor(media_type: str, data: bytes) -> dict[str, Any]:
        return {"mediaType": media_type, "size": len(data), "digest": f"sha256:{sha256(data)}"}

    def blob(media_type: str, data: bytes) -> dict[str, Any]:
        with opener.open(f"{url}/v2/{repository}/blobs/uploads/", b"") as upload:
            put(f"{upload.headers['Location']}&digest=sha256:{sha256(data)}", "application/octet-stream", data)
        return descriptor(media_type, data)

    def manifest(media_type: str, tag: str, **fields: Any) -> dict[str, Any]:
        data = json.dumps({"schemaVersion": 2, "mediaType": media_type, **fields}).encode()
        put(f"{url}/v2/{repository}/manifests/{tag}", media_type, data)
        return descriptor(media_type, data)

    entries = []
    for architecture in ("arm64", "amd64"):
        config, layers = image(architecture)
        parts = {"config": blob(config_type, config), "layers": [blob(layer_type, layer) for layer in layers]}
        platform = {"os": "linux", "architecture": architecture}
        entries.append({**manifest(manifest_type, architecture, **parts), "platform": platform})
    manifest(index_type, TAG, manifests=entries)


def assert_archive(path: Path, reference: str, architecture: str) -> None:
    with tarfile.open(path) as tar:
        files = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
    (index,) = json.loads(files["manifest.json"])
    assert index["RepoTags"] == [reference]
    assert (files[index["Config"]], [files[layer] for layer in index["Layers"]]) == image(architecture)


def pull_and_check(url: str, repository: str, directory: Path, architecture: str = "amd64") -> None:
    reference = f"registry.k8s.io/{repository}:{TAG}"
    Registry(url).pull(Reference.parse(reference), directory / "image.tar", architecture)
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
    kubeadm = f"#!/bin/sh\necho {' '.join(references.values())}\n".encode()
    tools = gzip.compress(tar_of("crictl", "etcd", "etcdctl", "etcdutl"))

    def release(request: Request) -> Reply:
        if request.path.endswith("/SHA256SUMS"):
            return Reply(body=f"{sha256(tools)}  etcd-v3.5.16-linux-amd64.tar.gz\n".encode())
        content = tools if ".tar.gz" in request.path else kubeadm
        return Reply(body=sha256(content).encode() if request.path.endswith(".sha256") else content)

    with (
        serving(release) as files,
        serving(lambda request: redirect((protected if "/v2/" in request.path else files.url) + request.path)) as front,
    ):
        sources = [f"--{name}={front.url}" for name in ("registry", "binaries-url", "github-url")]
        result = CliRunner().invoke(cli, ["bundle", "create", "v1.34.3", "--output-dir", str(tmp_path), *sources])
    assert result.exit_code == 0, result.output
    images = {each.ref: each.file for each in verify(tmp_path).artifacts if each.kind == "image"}
    assert images.keys() == set(references.values())
    for reference, file in images.items():
        assert_archive(tmp_path / file, reference, "amd64")
