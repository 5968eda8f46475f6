"""Keep good certificates if this host's clock, or that of a request to renew them, is wrong."""

import dataclasses
import datetime
import time

import pytest
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.system import Host

from tests.support.agent import certificates
from tests.support.agent.certificates import CA, CLIENT, Signer


@pytest.fixture
async def issued(host: Host) -> Host:
    """A host that has the certificate CLIENT."""
    host.source = signer = Signer(CLIENT)
    files.write(host.path(CA), signer.certificate)
    await CertificateFiles(CLIENT, "ECDSA-P256").apply(host)
    return host


async def test_a_request_to_renew_from_the_future_does_not_block_the_host(issued: Host) -> None:
    wanted = dataclasses.replace(CLIENT, issued_after=time.time() + 7200)
    assert await CertificateFiles(wanted, "ECDSA-P256").diff(issued) == ()


@pytest.mark.parametrize("days", [1, -2000])
async def test_a_signer_with_another_time_replaces_nothing(
    issued: Host, monkeypatch: pytest.MonkeyPatch, days: int
) -> None:
    renamed = dataclasses.replace(CLIENT, common_name="another")  # so that a new certificate is needed
    due = CertificateFiles(renamed, "ECDSA-P256")
    assert isinstance(issued.source, Signer)
    issued.source.table[CLIENT.name] = renamed
    before = issued.path(due.path).read_bytes()
    monkeypatch.setattr(certificates, "NOW", certificates.NOW + datetime.timedelta(days=days))
    with pytest.raises(KubefortError):
        await due.apply(issued)
    assert issued.path(due.path).read_bytes() == before
