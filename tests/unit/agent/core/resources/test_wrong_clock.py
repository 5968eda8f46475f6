"""Keep good certificates if this host's clock, or that of a request to renew them, is wrong."""

import dataclasses
import datetime
import time
from pathlib import Path

import pytest
from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort_agent.core.resources.certificate import CertificateFiles
from kubefort_agent.system import Host

from tests.support.agent import certificates
from tests.support.agent.certificates import CA, CLIENT, Signer


async def issued(root: Path) -> Host:
    signer = Signer(CLIENT)
    host = Host(root, signer)
    files.write(host.path(CA), signer.certificate)
    await CertificateFiles(CLIENT, "ECDSA-P256").apply(host)
    return host


async def test_a_request_to_renew_from_the_future_does_not_block_the_host(tmp_path: Path) -> None:
    wanted = dataclasses.replace(CLIENT, issued_after=time.time() + 7200)
    assert await CertificateFiles(wanted, "ECDSA-P256").diff(await issued(tmp_path)) == ()


@pytest.mark.parametrize("days", [1, -2000])
async def test_a_signer_with_another_time_replaces_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, days: int
) -> None:
    host = await issued(tmp_path)
    renamed = dataclasses.replace(CLIENT, common_name="another")  # so that a new certificate is needed
    due = CertificateFiles(renamed, "ECDSA-P256")
    assert isinstance(host.source, Signer)
    host.source.table[CLIENT.name] = renamed
    before = host.path(due.path).read_bytes()
    monkeypatch.setattr(certificates, "NOW", certificates.NOW + datetime.timedelta(days=days))
    with pytest.raises(KubefortError):
        await due.apply(host)
    assert host.path(due.path).read_bytes() == before
