"""The names and lifetimes that a user's certificate can have."""

import datetime

import pytest
from kubefort.errors import InvalidInput, Refused
from kubefort.kubeadm.certificates import certificates
from kubefort.model.hosts.spec import Node
from kubefort.model.settings.cluster import Cluster
from kubefort.pki import ca, identity
from kubefort_coordinator.core.desired.credentials import COMMON_NAME
from kubefort_coordinator.core.pki import users

DAY = datetime.timedelta(days=1)


@pytest.mark.parametrize("name", ["", " system:masters", "a ", "a,b", "a\nb", "a\0", "a\u202eb", "a" * 65, "é" * 33])
def test_malformed_names_are_invalid(name: str) -> None:
    with pytest.raises(InvalidInput):
        users.check(name, ())
    with pytest.raises(InvalidInput):
        users.check("alice", ("developers", name))


def test_the_largest_request_can_be_signed() -> None:
    user, groups = "é" * (users.MAX_NAME // 2), [f"{n:a>{users.MAX_NAME}}" for n in range(users.MAX_GROUPS)]
    users.check(user, groups)
    key = identity.new_key()
    issued = ca.CertificateAuthority.from_key(key, "ca").sign(identity.new_csr(key, ""), user, groups)
    assert identity.subject_names(identity.load_certificate(issued))[1] == user
    with pytest.raises(InvalidInput):
        users.check(user, [*groups, "one more"])


@pytest.mark.parametrize("version", ["v1.29.4", "v1.36.2"])
def test_every_identity_of_the_cluster_is_reserved(version: str) -> None:
    cluster, node = Cluster(version, endpoint="192.0.2.1:6443"), Node("cp1", "192.0.2.1", "control-plane")
    clients = [each for each in certificates(cluster, node) if each.ca != "etcd" and "client" in each.usages]
    for user in (COMMON_NAME, "system:serviceaccount:kube-system:a", *(each.common_name for each in clients)):
        with pytest.raises(Refused):
            users.check(user, ())
    for group in ("system:masters", *(name for each in clients for name in each.organizations)):
        with pytest.raises(Refused):
            users.check("alice", ("developers", group))


def test_a_certificate_does_not_outlive_the_ca(monkeypatch: pytest.MonkeyPatch) -> None:
    def expiring(lifetime: datetime.timedelta) -> ca.CertificateAuthority:
        monkeypatch.setattr(ca, "CA_LIFETIME", lifetime)
        return ca.CertificateAuthority.from_key(identity.new_key(), "kubernetes")

    assert users.lifetime(DAY.total_seconds(), expiring(3 * DAY)) == DAY
    assert 2 * DAY < users.lifetime(7 * DAY.total_seconds(), expiring(3 * DAY)) <= 3 * DAY
    with pytest.raises(Refused):
        users.lifetime(60, expiring(-datetime.timedelta(minutes=1)))
