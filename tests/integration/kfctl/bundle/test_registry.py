"""Create bundles from Debian's docker-registry: credentials, retries, resumption, digests, names and architectures."""

import base64
import contextlib
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock
from urllib.parse import parse_qs

import pytest
from click.testing import CliRunner
from kfctl.actions.upgrades import bundles
from kfctl.bundle import credentials, download
from kfctl.bundle.registry import Reference, RegistryClient
from kfctl.bundle.verify import verify
from kfctl.cli.source_options import RELEASES, Sources
from kfctl.main import cli
from kfctl.output.progress import reporter
from kubefort.errors import InvalidInput, Refused, Unavailable
from kubefort.model.network import policies
from kubefort.model.releases.bundle import Manifest
from kubefort.model.settings.cluster import Cluster
from kubefort.model.versions import parse, rules
from kubefort_agent.core.reconcile.spec_file import _refuse_paths
from kubefort_agent.system.runtimes.containerd import full_reference

from tests.lab import debian
from tests.support.agent.specs import make_spec
from tests.support.netns.hosts import wait_for
from tests.support.servers import mirror
from tests.support.servers.images import TAG, assert_archive, image, push, push_enforcer
from tests.support.servers.processes import run_process
from tests.support.servers.registry import KeyPair, Reply, Request, docker_registry, redirect, serving, token_registry

ETCD = f"registry.k8s.io/etcd:{TAG}"
AUTH = base64.b64encode(b"alice:secret").decode()
HTPASSWD = "alice:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\n"  # bcrypt of "secret"


@pytest.fixture(scope="module")
def storage(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("storage")


@pytest.fixture(scope="module")
def public(storage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with docker_registry(tmp_path_factory.mktemp("public"), storage) as url:
        for repository in ("etcd", "metallb/controller", "ingress/controller", "other/etcd", "library/haproxy"):
            push(url, repository)
        push_enforcer(url)
        yield url


@pytest.fixture(scope="module")
def private(public: str, storage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a registry with the same images that requires alice's password."""
    directory = tmp_path_factory.mktemp("private")
    (directory / "htpasswd").write_text(HTPASSWD)
    auth = {"htpasswd": {"realm": "test", "path": str(directory / "htpasswd")}}
    with docker_registry(directory, storage, auth=auth) as url:
        yield url


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    found: list[float] = []
    monkeypatch.setattr("urllib3.util.retry.time", type("Clock", (), {"sleep": found.append, "time": time.time}))
    return found


def save(path: Path, content: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


def pull(url: str, directory: Path) -> None:
    RegistryClient(url).pull(Reference.parse(ETCD), directory / "image.tar", "amd64")
    assert_archive(directory / "image.tar", ETCD, "amd64")


def host_of(url: str) -> str:
    return url.partition("//")[2]


@pytest.mark.parametrize("file", [".docker/config.json", ".config/containers/auth.json", "run/containers/auth.json"])
def test_password_is_read_from_each_file(private: str, tmp_path: Path, file: str) -> None:
    with pytest.raises(download.HttpError) as raised:
        pull(private, tmp_path)
    assert (raised.value.code, f"docker login {host_of(private)}" in raised.value.hint) == (401, True)
    save(tmp_path / file, {"auths": {host_of(private): {"auth": AUTH}}})
    pull(private, tmp_path)


def test_password_comes_from_a_helper(private: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    helper = tmp_path / "docker-credential-vault"
    helper.write_text('#!/bin/sh\ncat >"$0.asked"\necho \'{"Username": "alice", "Secret": "secret"}\'\n')
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    save(tmp_path / ".docker/config.json", {"credHelpers": {host_of(private): "vault"}, "psFormat": "table"})
    pull(private, tmp_path)
    assert Path(f"{helper}.asked").read_text() == host_of(private)


@pytest.mark.parametrize(
    ("host", "repository", "user"),
    [
        ("quay.io", "team/app", "team"),
        ("quay.io", "team/special", "special"),
        ("quay.io", "teammate/app", None),
        ("docker.io", "library/nginx", "hub"),
        ("ghcr.io", "team/app", None),
    ],
)
def test_most_specific_entry_is_used(tmp_path: Path, host: str, repository: str, user: str | None) -> None:
    users = {"quay.io/team": "team", "quay.io/team/special": "special", "https://index.docker.io/v1/": "hub"}
    auths = {key: {"auth": base64.b64encode(f"{name}:x".encode()).decode()} for key, name in users.items()}
    save(tmp_path / ".docker/config.json", {"auths": auths})
    found = credentials.find(host, repository)
    assert (found and found.username) == user


@pytest.mark.parametrize("content", [[], {"auths": {"quay.io": {"auth": "secret"}}}, {"auths": {"quay.io": "secret"}}])
def test_broken_credentials_are_reported_but_not_printed(tmp_path: Path, content: object) -> None:
    save(tmp_path / ".docker/config.json", content)
    with pytest.raises(InvalidInput) as raised:
        credentials.find("quay.io", "a")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("entry", [{"auth": AUTH}, {"identitytoken": "refresh"}])
def test_credentials_buy_a_token(
    public: str, storage: Path, keys: KeyPair, tmp_path: Path, entry: dict[str, str]
) -> None:
    def issue(request: Request) -> Reply:
        refreshes = parse_qs(request.body.decode()).get("refresh_token") == ["refresh"]
        if not refreshes and request.headers["Authorization"] != f"Basic {AUTH}":
            return Reply(401)
        return Reply(body=json.dumps({"access_token": keys.token("backend", "etcd")}).encode())

    with serving(issue) as issuer:
        token = {"realm": issuer.url, "service": "backend", "issuer": "test", "rootcertbundle": str(keys.certificate)}
        with docker_registry(tmp_path, storage, auth={"token": token}) as url:
            save(tmp_path / ".docker/config.json", {"auths": {host_of(url): entry}})
            pull(url, tmp_path)


@pytest.mark.parametrize("path", ["/other", "/v2/other"])
def test_project_of_a_mirror_with_tokens(public: str, storage: Path, keys: KeyPair, tmp_path: Path, path: str) -> None:
    with token_registry(tmp_path, storage, keys, "alice:secret", "other/etcd") as url:
        save(tmp_path / ".docker/config.json", {"auths": {host_of(url): {"auth": AUTH}}})
        pull(url + path, tmp_path)


def test_credentials_do_not_follow_a_redirect(private: str, tmp_path: Path) -> None:
    with serving(lambda request: redirect(private + request.path)) as front:
        save(tmp_path / ".docker/config.json", {"auths": {host_of(front.url): {"auth": AUTH}}})
        with pytest.raises(download.HttpError):
            pull(front.url, tmp_path)


def test_credentials_for_https_are_not_sent_over_http(keys: KeyPair, tmp_path: Path) -> None:
    with (
        serving(lambda _: Reply()) as issuer,
        serving(lambda _: Reply(401, {"WWW-Authenticate": f'Bearer realm="{issuer.url}"'}), keys) as registry,
    ):
        save(tmp_path / ".docker/config.json", {"auths": {host_of(registry.url): {"auth": AUTH}}})
        with pytest.raises(Refused):
            pull(registry.url, tmp_path)
    assert issuer.requests == []


def test_an_expired_token_is_replaced(public: str, tmp_path: Path) -> None:
    def route(request: Request) -> Reply:
        if request.path.startswith("/token"):
            valid.append(f"Bearer {len(front.requests)}")
            return Reply(body=json.dumps({"token": str(len(front.requests))}).encode())
        if request.headers["Authorization"] not in valid:
            return Reply(401, {"WWW-Authenticate": f'Bearer realm="{front.url}/token"'})
        valid.clear()
        return redirect(public + request.path)

    valid: list[str] = []
    with serving(route) as front:
        pull(front.url, tmp_path)
    assert set(front.received("User-Agent")) == {"kfctl"}


@pytest.mark.parametrize("body", [b"<html>", b"[]", b"\xff", b" " * (2 << 20)], ids=["html", "list", "binary", "huge"])
def test_an_invalid_token_response_is_reported(tmp_path: Path, body: bytes) -> None:
    with (
        serving(lambda _: Reply(body=body)) as issuer,
        serving(lambda _: Reply(401, {"WWW-Authenticate": f'Bearer realm="{issuer.url}"'})) as registry,
        pytest.raises(InvalidInput),
    ):
        pull(registry.url, tmp_path)


def test_an_untrusted_certificate_is_not_retried(pauses: list[float], tmp_path: Path) -> None:
    with serving(lambda _: Reply(), KeyPair.generate(tmp_path)) as registry, pytest.raises(Refused):
        pull(registry.url, tmp_path)
    assert pauses == []


@pytest.mark.parametrize(("code", "after", "pause"), [(429, "7", 7), (503, "86400", 120), (502, "soon", None)])
def test_every_request_is_retried(
    public: str, pauses: list[float], tmp_path: Path, code: int, after: str, pause: int | None
) -> None:
    def route(request: Request) -> Reply:
        is_first = [each.path for each in front.requests].count(request.path) == 1
        return Reply(code, {"Retry-After": after}) if is_first else redirect(public + request.path)

    with serving(route) as front:
        pull(front.url, tmp_path)
    assert (len(front.requests), pauses) == (10, [pause] * 5 if pause else [])


def test_retries_end(pauses: list[float], tmp_path: Path) -> None:
    with serving(lambda _: Reply(429)) as front, pytest.raises(download.HttpError) as raised:
        pull(front.url, tmp_path)
    assert (raised.value.code, len(front.requests)) == (429, 6)


def test_interrupted_pull_continues_at_the_same_byte(public: str, pauses: list[float], tmp_path: Path) -> None:
    first, second = image("amd64")[1]

    def route(request: Request) -> Reply:
        if is_broken and mirror.sha256(second) in request.path:
            code, body = (206, b"") if request.headers["Range"] else (200, second[:20])
            return Reply(code, {"Content-Length": str(len(second))}, body)
        return redirect(public + request.path)

    is_broken = True
    with serving(route) as front:
        with pytest.raises(Unavailable):
            pull(front.url, tmp_path)
        is_broken = False
        front.requests.clear()
        pull(front.url, tmp_path)
        assert front.received("Range")[3:] == ["bytes=20-"]
        front.requests.clear()
        pull(front.url, tmp_path)
    assert not [each for each in front.requests for layer in (first, second) if mirror.sha256(layer) in each.path]
    assert [path.name for path in tmp_path.iterdir()] == ["image.tar"]


def test_image_for_one_other_architecture_is_refused(public: str, tmp_path: Path) -> None:
    with pytest.raises(InvalidInput):
        RegistryClient(public).pull(Reference.parse("registry.k8s.io/etcd:arm64"), tmp_path / "image.tar", "amd64")


def create(registry: str, directory: Path, *flags: str) -> Manifest:
    """Create a bundle from a mirror whose kubeadm for arm64 is not executable."""
    files = mirror.releases("v1.34.3", "3.5.16", "amd64", {"kubeadm": mirror.kubeadm([ETCD])})
    foreign = mirror.releases("v1.34.3", "3.5.16", "arm64", {})
    files |= {path: files.get(path, b"") + content for path, content in foreign.items()}
    with serving(lambda request: Reply(body=files[request.path]) if request.path in files else Reply(404)) as site:
        sources = (f"--registry={registry}", *(f"--{name}-url={site.url}" for name in ("binaries", "github", "helm")))
        result = CliRunner().invoke(cli, ["bundle", "create", "v1.34.3", f"--output-dir={directory}", *sources, *flags])
    assert result.exit_code == 0, result.output
    manifest = verify(directory)
    found = {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}
    assert found == {"manifest.json", *(each.file for each in manifest.artifacts)}
    _refuse_paths(make_spec(artifacts=tuple(each.artifact for each in manifest.artifacts)))
    return manifest


def test_bundle_for_another_architecture(public: str, tmp_path: Path) -> None:
    manifest = create(public, tmp_path, "--architecture=arm64")
    assert manifest.architecture == "arm64"
    for each in manifest.artifacts:
        if each.kind == "image":
            assert_archive(tmp_path / each.file, each.ref, "arm64")
        else:
            assert (tmp_path / each.file).read_text() == f"{each.name} arm64"
    assert {each.file: each.version for each in manifest.artifacts if each.kind in ("runtime", "cni")} == {
        **{f"runtime/{name}": "2.3.9" for name in ("containerd", "containerd-shim-runc-v2", "ctr")},
        "runtime/runc": "1.5.4",
        **{f"cni/{name}": "1.10.0" for name in ("bridge", "host-local", "loopback", "portmap")},
    }


def test_init_and_upgrade_get_past_missing_releases_by_following_the_hints(
    public: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kubefort.system.paths.INCOMING", tmp_path)
    monkeypatch.setattr(bundles, "DOWNLOAD_BYTES", 0)
    monkeypatch.setattr("kfctl.local.this_host.exclusive_lock", lambda *_: contextlib.nullcontext())
    defaults = rules(parse("v1.34.3"))
    pinned = (defaults.containerd, defaults.runc, defaults.cni_plugins, defaults.helm, "1.34.0")
    files = {}
    for path, content in mirror.releases("v1.34.3", "3.5.16", "amd64", {"kubeadm": mirror.kubeadm([ETCD])}).items():
        other_path = re.sub("|".join(map(re.escape, pinned)), "3.99.0", path)
        files[other_path] = content
        if "sha256" in path:
            files[other_path] = re.sub("|".join(map(re.escape, pinned)), "3.99.0", content.decode()).encode()

    with serving(lambda request: Reply(body=files[request.path]) if request.path in files else Reply(404)) as site:
        sources = Sources(public, site.url, site.url, site.url)
        for _ in RELEASES:
            with pytest.raises(download.HttpError) as failure:
                bundles.download(Cluster("v1.34.3"), sources, reporter("text"))
            (name,) = re.findall(r"--release (\S+)=", failure.value.hint)
            sources = sources._replace(releases=(*sources.releases, (name, "3.99.0")))
        manifest = verify(bundles.download(Cluster("v1.34.3"), sources, reporter("text")))
    assert {artifact.version for artifact in manifest.artifacts if artifact.version} == {"3.99.0"}


def test_one_lost_connection_does_not_make_a_site_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = mock.Mock(side_effect=[Unavailable("reset"), contextlib.nullcontext()])
    monkeypatch.setattr(download, "opened", opened)
    download.require_reachable("https://example.invalid")
    opened.side_effect = Unavailable("reset")
    with pytest.raises(Unavailable):
        download.require_reachable("https://example.invalid")


def test_release_flag_reaches_the_download_and_is_validated() -> None:
    command = ["bundle", "create", "v1.34.3", "--dry-run"]
    assert "runc 1.9.9" in CliRunner().invoke(cli, [*command, "--release=runc=v1.9.9"]).output
    for value in ("etcd=3.6.1", "runc", "crictl=../1.2.3"):
        assert CliRunner().invoke(cli, [*command, f"--release={value}"]).exit_code == 2


def test_images_with_the_same_name_are_all_kept(public: str, tmp_path: Path) -> None:
    paths = ("a.example/metallb/controller", "b.example/ingress/controller", "b.example/other/etcd")
    others = [*(f"{path}:{TAG}" for path in paths), "a.example/metallb/controller:amd64"]
    images = [f"--image={each}" for each in (*others, others[0], ETCD, f"docker.io/haproxy:{TAG}")]
    mirrors = [f"--registry-mirror={host}={public}" for host in ("a.example", "b.example", "docker.io")]
    manifest = create(public, tmp_path, *images, *mirrors, "--containerd=none", "--cni-plugins=none")
    found = [each for each in manifest.artifacts if each.kind != "binary"]
    assert [each.ref for each in found] == [ETCD, policies.IMAGE, f"docker.io/library/haproxy:{TAG}", *others]
    names = [each.name for each in found]
    assert (names[:3], len({*names})) == (["etcd", policies.IMAGE_NAME, "haproxy"], len(found))
    for each in found:
        assert_archive(tmp_path / each.file, each.ref, "amd64")


@pytest.fixture(scope="module")
def binaries() -> Path:
    """The directory with containerd and ctr. It is fetched before a test replaces the home directory."""
    return debian.unpacked("bookworm", "containerd") / "usr/bin"


@pytest.mark.parametrize("image_format", mirror.FORMATS)
def test_containerd_knows_a_pinned_image_by_its_digest(
    binaries: Path, public: str, tmp_path: Path, image_format: str
) -> None:
    digest = push(public, image_format, image_format)
    given = f"registry.k8s.io/{image_format}:ignored@{digest}"
    manifest = create(public, tmp_path / "bundle", f"--image={given}")
    (tmp_path / "config.toml").write_text(
        'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]\n'
    )
    address = f"--address={tmp_path}/s"
    options = (f"--config={tmp_path}/config.toml", f"--root={tmp_path}/root", f"--state={tmp_path}/state")
    with run_process(tmp_path / "log", str(binaries / "containerd"), address, *options) as process:
        wait_for(lambda: "successfully booted" in process.log, "containerd starts")
        for file in (tmp_path / "bundle" / each.file for each in manifest.artifacts if each.kind == "image"):
            subprocess.run([binaries / "ctr", address, "images", "import", file], check=True)
        rows = subprocess.check_output([binaries / "ctr", address, "images", "ls"], text=True).splitlines()[1:]
    digests = {row.split()[0]: row.split()[2] for row in rows}
    assert digests.keys() == {each.ref for each in manifest.artifacts if each.kind == "image"}
    assert digests[full_reference(given)] == digest
