"""keepalived replaces kubefort-vip without running next to it, and never replaces a keepalived of the owner."""

import pytest
from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import HandBackSpec
from kubefort.system import files, paths
from kubefort_agent import desired
from kubefort_agent.features.adopt.checks import former_coordinator
from kubefort_agent.features.hand_back import checks, keepalived
from kubefort_agent.features.hand_back.saved_routes import UNIT, NoSavedRoutes
from kubefort_agent.features.virtual_ip.resources import VipInterfaces
from kubefort_agent.system.facts import HostFacts

from tests.support.agent.commands import FakeUnit
from tests.support.agent.specs import VIP, make_cluster, make_spec

MEMBER = make_spec(make_cluster(vip=VIP))
SWITCHED = make_spec(make_cluster(vip=VIP), hand_back=HandBackSpec("keepalived"))


def resources(spec):
    return {resource.key: resource for resource in desired.resources(spec, HostFacts(containerd_version="1.7.24"))}


def test_the_switch_changes_only_the_virtual_ip_and_stops_kubefort_vip_first():
    before = resources(MEMBER)
    after = resources(SWITCHED)
    config = after[keepalived.KeepalivedConfig.key]
    assert before.keys() - after.keys() == set(config.replaces)
    assert config.replaces[0] == "unit kubefort-vip.service", "its ExecStopPost reads the configuration"
    assert all(after[key] == resource for key, resource in before.items() if key in after)
    assert list(after).index(keepalived.ReleasedVip.key) < list(after).index(config.key)
    assert list(after).index(config.key) < list(after).index("unit keepalived.service")


@pytest.mark.parametrize("name", ["eth0#1", "a}b", "$HOME", "a\nb"])
def test_an_interface_name_cannot_add_to_the_configuration(name):
    with pytest.raises(InvalidInput):
        keepalived.configuration(SWITCHED, VIP, VipInterfaces(name))


@pytest.fixture
def installed(binaries, systemctl, place, monkeypatch):
    systemctl.units[keepalived.UNIT] = FakeUnit()
    binaries.add("keepalived")
    binaries.add("curl")
    place(keepalived.CURL, "")
    monkeypatch.setattr(keepalived, "health_check", lambda spec: ("curl",))
    monkeypatch.setattr(checks, "interfaces", lambda *_: VipInterfaces("eth0"))


async def test_a_host_without_keepalived_fails_the_check_only_if_it_can_hold_the_address(host):
    assert [check.severity for check in await checks.can_hand_back(host, MEMBER)] == ["error"]
    assert await checks.can_hand_back(host, make_spec()) == []


@pytest.mark.usefixtures("installed")
async def test_a_keepalived_of_the_owner_fails_the_check(host, place, systemctl):
    assert await checks.can_hand_back(host, MEMBER) == []
    config = place(keepalived.CONFIG, "vrrp_instance theirs {}")
    assert len(await checks.can_hand_back(host, MEMBER)) == 1
    config.unlink()
    systemctl.units[keepalived.UNIT].active = "active"
    host.clear_caches()
    assert len(await checks.can_hand_back(host, MEMBER)) == 1


async def test_an_agent_that_returns_deletes_the_saved_routes_unless_the_network_is_the_owners(host, place):
    script = place(paths.POD_ROUTES_SCRIPT, "ip route")
    files.link(host.path(f"/etc/systemd/system/multi-user.target.wants/{UNIT}"), "/nowhere")
    resource = resources(MEMBER)[NoSavedRoutes.key]
    assert len(await resource.diff(host)) == 2
    await resource.apply(host)
    assert (await resource.diff(host), script.exists()) == ((), False)
    assert NoSavedRoutes.key not in resources(make_spec(make_cluster(pod_network="external")))


async def test_an_adoption_from_another_host_reports_the_former_coordinator(host, place):
    adopted = make_spec(stage="enrolled", adopted=True)
    place(paths.DATABASE, "state")
    place(paths.COORDINATOR / "pki/fleet-ca.crt", "the old CA\n")
    place(paths.IDENTITY / "ca.crt", "the new CA\n")
    assert [check.name for check in await former_coordinator(host, adopted)] == ["FormerCoordinator"]
    place(paths.IDENTITY / "ca.crt", "the old CA\n")
    assert await former_coordinator(host, adopted) == []
