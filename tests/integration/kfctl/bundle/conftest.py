from __future__ import annotations

import os

import pytest

from tests.support.servers.registry import KeyPair


@pytest.fixture(scope="session")
def keys(tmp_path_factory: pytest.TempPathFactory) -> KeyPair:
    return KeyPair.generate(tmp_path_factory.mktemp("keys"))


@pytest.fixture(autouse=True)
def environment(keys: KeyPair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Trust the test certificate as a CA of this host, and use no proxy."""
    monkeypatch.setenv("SSL_CERT_FILE", str(keys.certificate))
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
