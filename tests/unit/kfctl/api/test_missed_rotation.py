"""Root on a coordinator's host keeps its access if kfctl.json missed a rotation of the fleet CA, or has expired."""

import dataclasses
import datetime
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from kfctl.api import credentials
from kubefort.model import document
from kubefort.model.hosts.coordinators import Coordinators
from kubefort.pki import ca, identity
from kubefort.pki.identity import Identity
from kubefort.system import files, paths

Install = Callable[[Identity, Identity], None]


def issued(days: int) -> Identity:
    """Return an identity from a new CA that expires in `days`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ca, "CA_LIFETIME", datetime.timedelta(days=days))
        signer, key = ca.CertificateAuthority.from_key(identity.new_key(), "fleet"), identity.new_key()
    return Identity(key, signer.sign(identity.new_csr(key, "root"), "root"), signer.certificate)


OLD, NEW = issued(1000), issued(2000)


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Return a function that writes kfctl.json and the coordinator's credentials for root, on one of two replicas."""
    for name in ("OPERATOR_CONFIG", "COORDINATOR", "COORDINATORS"):
        monkeypatch.setattr(paths, name, tmp_path / name)
    replicas = Coordinators(1, "192.0.2.1", ("192.0.2.1", "192.0.2.2"), "key", (), ("ca", "crt", "key"))
    files.write(paths.COORDINATORS, document.encode(replicas))

    def write(in_file: Identity, local: Identity) -> None:
        credentials.save(paths.OPERATOR_CONFIG, credentials.admitted("192.0.2.1:7444,192.0.2.2:7444", in_file))
        local.save(paths.COORDINATOR / paths.LOCAL_OPERATOR)

    return write


def loaded() -> Identity:
    return credentials.load(paths.OPERATOR_CONFIG).identity


def test_the_new_credentials_outlast_the_coordinator_on_this_host(install: Install) -> None:
    install(OLD, NEW)
    assert loaded() == NEW
    paths.COORDINATORS.unlink()
    shutil.rmtree(paths.COORDINATOR)
    assert loaded() == NEW


def test_the_only_remaining_coordinator_provides_them_too(install: Install) -> None:
    install(OLD, NEW)
    paths.COORDINATORS.unlink()
    assert loaded() == NEW


@pytest.mark.parametrize(
    ("in_file", "local"),
    [(NEW, OLD), (OLD, dataclasses.replace(NEW, ca=OLD.ca + NEW.ca))],
    ids=["the host missed the rotation", "the rotation is in progress"],
)
def test_valid_credentials_are_kept(install: Install, in_file: Identity, local: Identity) -> None:
    install(in_file, local)
    assert loaded() == credentials.read(paths.OPERATOR_CONFIG).identity == in_file


def test_root_replaces_an_expired_certificate_but_the_file_stays(install: Install) -> None:
    signer = ca.CertificateAuthority.from_key(identity.new_key(), "fleet", from_epoch=True)

    def valid_for(days: int) -> Identity:
        key = identity.new_key()
        certificate = signer.sign(identity.new_csr(key, "root"), "root", lifetime=datetime.timedelta(days=days))
        return Identity(key, certificate, signer.certificate)

    root = valid_for(3000)
    expired = valid_for(-35)
    install(expired, root)
    assert loaded() == root
    assert credentials.read(paths.OPERATOR_CONFIG).identity == expired  # the clock may be wrong

    due_for_renewal = valid_for(1)
    install(due_for_renewal, root)
    assert loaded() == due_for_renewal
