"""Downloads and S3 requests through the cluster's proxy, to names that only the proxy can reach."""

import os
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from kfctl.actions.upgrades import bundles
from kfctl.bundle import download
from kubefort.errors import KubefortError
from kubefort.model.settings import http_proxy
from kubefort.model.settings.cluster import S3, Cluster, Proxy
from kubefort.model.settings.host_files import secret_name
from kubefort.system import files, paths
from kubefort_coordinator.lifecycle.backups import s3_keys
from kubefort_coordinator.lifecycle.backups.s3 import Bucket

from tests.support.servers import s3
from tests.support.servers.proxy import tunnelling
from tests.support.servers.registry import KeyPair, Reply, serving

STORED = "stored:" + "a" * 32


def test_upgrade_downloads_with_the_stored_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "COORDINATOR", tmp_path)
    monkeypatch.setattr(os, "environ", {})
    files.write(tmp_path / "secrets" / secret_name(STORED), "secret\n")
    with serving(lambda _: Reply(body=b"v1")) as proxy:
        bundles.use_proxy_of(Cluster("v1.34.3", proxy=Proxy(proxy.url, username="user", password_file=STORED)))
        assert download.text("http://downloads.invalid/a") == "v1"
    assert proxy.received("Proxy-Authorization") == ["Basic dXNlcjpzZWNyZXQ="]


def test_missing_password_does_not_stop_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "COORDINATOR", tmp_path)
    monkeypatch.setattr(os, "environ", {})
    bundles.use_proxy_of(Cluster("v1.34.3", proxy=Proxy("http://p", username="user", password_file=STORED)))
    assert "http_proxy" not in os.environ


async def test_s3_with_tls_goes_through_a_tunnel(
    keys: KeyPair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_proxy, "LOOPBACK", ())  # the certificate is for 127.0.0.1
    files.write(tmp_path / "keys", s3.CREDENTIALS)
    with (
        serving(lambda _: Reply(), keys) as store,
        tunnelling("127.0.0.1", "user:p@ss", urlsplit(store.url).port or 0) as (url, requested),
    ):

        def bucket(password: bytes) -> Bucket:
            variables = http_proxy.variables(Proxy(https_proxy=url, username="user"), password, ())
            return Bucket(
                S3("backups", "https://127.0.0.1:9", "a"), "cluster", s3_keys.in_file(tmp_path / "keys"), variables
            )

        await bucket(b"p@ss").put(tmp_path / "keys")
        with pytest.raises(KubefortError) as raised:
            await bucket(b"HIDDEN").put(tmp_path / "keys")
    assert (requested, store.received("Proxy-Authorization")) == (["127.0.0.1:9"], [None])
    assert "HIDDEN" not in f"{raised.value.message} {bucket(b'HIDDEN')!r}"
