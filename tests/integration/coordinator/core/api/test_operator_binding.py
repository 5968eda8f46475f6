"""An operator's kubeconfig works for exactly as long as the operator is an admin. The API server is real."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from kubefort.errors import KubefortError, Refused
from kubefort.model.access import OPERATORS_BINDING
from kubefort.pki import identity
from kubefort.pki.identity import Identity
from kubefort.system.supervisor import Supervisor
from kubefort.v1 import control_pb2 as wire
from kubefort_coordinator.core.api import operator_binding
from kubefort_coordinator.core.clients.kubernetes import shapes
from kubefort_coordinator.core.clients.kubernetes.client import ApiError, KubernetesClient
from kubefort_coordinator.core.pki import operators, users
from kubefort_coordinator.core.state.records.documents import OperatorRecord

from tests.lab.artifacts import CURRENT
from tests.support.coordinator.loopback import Loopback, hold_port
from tests.support.fleet.cluster import populate
from tests.support.parity.api_server import ApiServer, api_server
from tests.support.servers.processes import eventually

KIND = operator_binding.KIND


@dataclass
class BoundCluster:
    """A coordinator whose Kubernetes API is `server`."""

    loopback: Loopback
    server: ApiServer

    def use(self, client: KubernetesClient) -> None:
        self.loopback.coordinator.kubernetes = lambda *hosts: client  # type: ignore[method-assign]

    async def fetch(self, operator: Identity) -> Identity:
        """Return the credentials in a new kubeconfig of an operator."""
        key = identity.new_key()
        async with self.loopback.control(operator) as stub:
            answer = await stub.IssueKubeconfig(wire.IssueKubeconfigRequest(csr=identity.new_csr(key, "any")))
        return Identity(key, answer.certificate, answer.ca)

    async def revoke(self, name: str, caller: Identity | None = None) -> str:
        """Revoke an operator, and return what access remains."""
        async with self.loopback.control(caller) as stub:
            answer = await stub.RevokeOperator(wire.RevokeOperatorRequest(name=name))
        assert self.loopback.coordinator.records.operator(name) is None
        return str(answer.remaining_access.message)

    async def set_role(self, name: str, role: str) -> str:
        async with self.loopback.control() as stub:
            answer = await stub.SetOperatorRole(wire.SetOperatorRoleRequest(name=name, role=role))
        return str(answer.remaining_access.message)

    async def expect(self, *, allowed: tuple[Identity, ...] = (), refused: tuple[Identity, ...] = ()) -> None:
        """Wait until the API server's authorizer has caught up, and treats these kubeconfigs as expected."""

        async def check() -> None:
            assert all([await self._is_allowed(kubeconfig) for kubeconfig in allowed])
            assert not any([await self._is_allowed(kubeconfig) for kubeconfig in refused])

        await eventually(check, seconds=30)

    async def _is_allowed(self, kubeconfig: Identity) -> bool:
        pair = (kubeconfig.certificate.encode(), kubeconfig.key.encode())
        try:
            await KubernetesClient([self.server.url], self.server.ca.certificate, *pair).list("Secret", "default")
        except ApiError as error:
            if error.reason != "Forbidden":
                raise
            return False
        return True


@pytest.fixture
async def cluster(loopback: Loopback, tmp_path: Path) -> AsyncIterator[BoundCluster]:
    populate(loopback.coordinator, tmp_path / "bundles", 1)
    ca = loopback.coordinator.credentials.ca("kubernetes").certificate
    async with api_server(tmp_path, CURRENT, client_ca=ca) as server:
        bound = BoundCluster(loopback, server)
        bound.use(server.client)
        yield bound


async def test_revoking_ends_the_access_of_kubeconfigs_for_good(cluster: BoundCluster) -> None:
    loopback = cluster.loopback
    root = await cluster.fetch(loopback.operator)
    alice = loopback.add_operator("alice", "admin")
    first = await cluster.fetch(alice)
    second = await cluster.fetch(alice)
    await cluster.expect(allowed=(root, first, second))
    async with loopback.control() as stub:
        await stub.RevokeOperator(wire.RevokeOperatorRequest(name="alice", dry_run=True))
    assert first.common_name in operators.kubernetes_admins(loopback.coordinator.records)
    assert await cluster.revoke("alice") == ""
    await cluster.expect(allowed=(root,), refused=(first, second))

    alice = loopback.add_operator("alice", "admin")
    namesake = await cluster.fetch(alice)
    await cluster.expect(allowed=(namesake,), refused=(first,))
    assert await cluster.set_role("alice", "operator") == ""
    await cluster.expect(refused=(namesake,))
    await cluster.set_role("alice", "admin")
    promoted = await cluster.fetch(alice)
    await cluster.expect(allowed=(promoted,), refused=(namesake,))
    assert await cluster.revoke("alice", caller=alice) == ""
    await cluster.expect(allowed=(root,), refused=(promoted,))

    # Root's `kfctl init` issues another key, which must not end the kubeconfigs.
    operators.add_local_admin(loopback.coordinator.records, "admin", "another key")
    assert operators.kubernetes_admins(loopback.coordinator.records) == [root.common_name]

    bob = await cluster.fetch(loopback.add_operator("bob", "admin"))
    await cluster.server.client.apply(shapes.binding("own", "any", [shapes.user(bob.common_name)], "default"))
    assert "RoleBinding default/own" in await cluster.revoke("bob")


async def test_the_binding_follows_the_records(cluster: BoundCluster) -> None:
    loopback = cluster.loopback
    coordinator = loopback.coordinator
    api = cluster.server.client
    root = await cluster.fetch(loopback.operator)
    alice = await cluster.fetch(loopback.add_operator("alice", "admin"))
    snapshot = await api.get(KIND, OPERATORS_BINDING, api_version=shapes.RBAC)
    assert snapshot is not None

    with hold_port() as closed:
        cluster.use(cluster.server.client_of("any", "any", f"https://127.0.0.1:{closed.getsockname()[1]}"))
        assert OPERATORS_BINDING in await cluster.set_role("alice", "viewer")
        assert OPERATORS_BINDING in await cluster.revoke("alice")
        bob = await cluster.fetch(loopback.add_operator("bob", "admin"))
        await cluster.expect(allowed=(alice,), refused=(bob,))
    cluster.use(api)
    coordinator.memory(Supervisor).time_scale = 0.02
    loopback.start_controller("operator-binding")
    await cluster.expect(allowed=(root, bob), refused=(alice,))

    # A restore of etcd brings back the old subjects.
    await api.patch(KIND, OPERATORS_BINDING, {"subjects": snapshot["subjects"]}, api_version=shapes.RBAC)
    await eventually(lambda: _expect_subjects(api, root, bob))
    await api.delete(KIND, OPERATORS_BINDING, api_version=shapes.RBAC)
    await api.create_if_missing(shapes.binding(OPERATORS_BINDING, "view", [shapes.user(alice.common_name)]))
    await eventually(lambda: _expect_subjects(api, root, bob))
    await cluster.expect(allowed=(root, bob), refused=(alice,))

    # In a backup, bob may be an operator who was revoked since.
    coordinator.publisher.update_cluster(operators_unconfirmed=True, term=7)
    await cluster.expect(allowed=(root,), refused=(bob,))
    coordinator.publisher.update_cluster(operators_unconfirmed=False)
    await cluster.expect(allowed=(root, bob))

    # The coordinator from before that restore returns, with an operator who was revoked since.
    stale = OperatorRecord("alice", ("key",), "admin", kubernetes_user=alice.common_name)
    with coordinator.publisher.transaction():
        coordinator.publisher.update_cluster(term=6)
        coordinator.records.put_operator(stale)
    with pytest.raises(KubefortError):
        await operator_binding.reconcile(coordinator, yields_to_successor=True)
    await _expect_subjects(api, root, bob)


async def _expect_subjects(api: KubernetesClient, *kubeconfigs: Identity) -> None:
    binding = await api.get(KIND, OPERATORS_BINDING, api_version=shapes.RBAC)
    assert binding is not None
    assert {subject["name"] for subject in binding["subjects"]} == {each.common_name for each in kubeconfigs}


@pytest.mark.parametrize("name", ["a", "a" * 64, "root@" + "é" * 60])
def test_a_user_name_fits_a_certificate_and_cannot_be_requested(name: str) -> None:
    user = operators.new_kubernetes_user(name)
    assert len(user.encode()) <= users.MAX_NAME
    assert user != operators.new_kubernetes_user(name)
    with pytest.raises(Refused):
        users.check(user, ())
