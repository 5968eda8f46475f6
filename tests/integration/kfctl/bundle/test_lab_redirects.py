"""Which redirects the lab follows when it downloads a checksum file."""

import pytest

from tests.lab import LabError, download
from tests.support.servers.registry import KeyPair, Reply, redirect, serving


@pytest.mark.parametrize("code", [301, 302, 303, 307, 308])
def test_a_checksum_file_is_not_fetched_after_a_downgrade_to_http(code: int, keys: KeyPair) -> None:
    with (
        serving(lambda _: Reply(body=b"digest")) as target,
        serving(lambda _: redirect(target.url, code), keys) as front,
        pytest.raises(LabError),
    ):
        download.text(front.url)
    assert (len(front.requests), target.requests) == (1, [])


@pytest.mark.parametrize("encrypted", [True, False])
def test_a_redirect_that_keeps_the_scheme_is_followed(encrypted: bool, keys: KeyPair) -> None:
    with (
        serving(lambda _: Reply(body=b"digest"), keys if encrypted else None) as target,
        serving(lambda _: redirect(target.url), keys if encrypted else None) as front,
    ):
        assert download.text(front.url) == "digest"
