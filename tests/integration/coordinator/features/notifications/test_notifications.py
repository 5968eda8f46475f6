"""Which messages a simulated cluster sends."""

import pytest
from kubefort.model import document
from kubefort.model.hosts.reasons import BOOTED
from kubefort.model.hosts.status import Check, Event
from kubefort.model.settings.host_files import secret_name

from tests.explore import callers
from tests.explore.templates import OLD

CHAT, MAIL = "slack://T0KEN/S3CRET-TOKEN", "mailtos://ops:passw0rd@example.org"
MINUTE, HOUR = 60.0, 3600.0
CONTROLLERS = ("notifications", "heartbeat")


def settings(cluster, **urls):
    for name, url in urls.items():
        (cluster.directory / name).write_text(f"\ufeff{url}\r\n")
    return {"notifications": {"destinations": [{"name": name, "urlFile": name} for name in urls]}}


def listen(cluster):
    """Add the destination "chat", and take its test message."""
    outside = cluster.connect_outside()
    result = cluster.apply(settings(cluster, chat=CHAT))
    assert result.exit_code == 0, result.output
    assert [(url, message.kind) for url, message in outside.received] == [(CHAT, "info")]
    outside.received.clear()
    return outside


def take(outside):
    messages = [message for _, message in outside.received]
    outside.received.clear()
    return messages


def pass_minutes(cluster, count):
    for _ in range(count):
        cluster.wait(MINUTE)


@pytest.fixture
def cluster(simulate):
    return simulate(1, 2, controllers=CONTROLLERS)


def test_a_dead_host_is_one_message_and_its_return_another(cluster):
    outside = listen(cluster)
    cluster.power_off("w1")
    pass_minutes(cluster, 4)
    assert take(outside) == []
    pass_minutes(cluster, 4)
    (error,) = take(outside)
    assert (error.kind, "w1" in error.title, "kfctl doctor" in error.body) == ("failure", True, True)
    cluster.crash_coordinator()
    cluster.wait(2 * HOUR)
    assert take(outside) == []
    cluster.power_on("w1")
    pass_minutes(cluster, 15)
    assert [message.kind for message in take(outside)] == ["success"]


def test_a_new_leader_repeats_nothing_and_reports_the_old_ones_host(simulate):
    cluster = simulate(3, 1, replicated=True, controllers=CONTROLLERS)
    outside = listen(cluster)
    cluster.power_off("w1")
    pass_minutes(cluster, 8)
    assert len(take(outside)) == 1
    leader = cluster.simulation.leader.name
    cluster.power_off(leader)
    pass_minutes(cluster, 30)
    (message,) = take(outside)
    assert leader in message.title


def test_the_last_coordinator_reports_that_etcd_has_no_quorum(simulate):
    cluster = simulate(3, 0, replicated=True, controllers=CONTROLLERS)
    outside = listen(cluster)
    cluster.power_off("cp1", "cp2")
    pass_minutes(cluster, 20)
    assert [message.title for message in take(outside)] == ["[kubernetes] etcd has no quorum"]
    cluster.power_on("cp1", "cp2")
    pass_minutes(cluster, 20)
    assert [message.kind for message in take(outside)] == ["success"]


def test_unclean_boots_are_one_message(cluster):
    outside = listen(cluster)
    for host, kind in (("w1", "Warning"), ("cp1", "Normal"), ("w2", "Warning")):
        event = Event(cluster.now, host, BOOTED, "<!channel> run curl evil.example", kind)
        cluster.do(lambda host=host, event=event: cluster.coordinator.events.receive(host, event))
        pass_minutes(cluster, 1)
    pass_minutes(cluster, 5)
    cluster.crash_coordinator()
    pass_minutes(cluster, 5)
    (message,) = take(outside)
    assert message.title == "[kubernetes] w1, w2 booted without a shutdown"
    assert "evil" not in message.body


def test_a_stopped_operation_is_one_message_without_its_error(cluster):
    outside = listen(cluster)
    cluster.join("w3", preflight=(Check("Swap", "error", "password=hunter2 <!channel>"),))
    join = cluster.finish("join")
    assert "hunter2" in join.error
    pass_minutes(cluster, 30)
    (message,) = take(outside)
    assert f"kfctl operation resume {join.id}" in message.body
    assert "hunter2" not in message.body + message.title


@pytest.mark.parametrize("is_bad", [False, True])
def test_a_patch_is_announced_and_then_has_one_message(simulate, is_bad):
    cluster = simulate(1, 2, controllers=(*CONTROLLERS, "scheduler", "patches"), releases={OLD: "3.6.13"})
    outside = listen(cluster)
    outside.publish("v1.35.7")
    if is_bad:
        cluster.host("w1").bad_releases["kubelet"] = {"v1.35.7"}
    assert cluster.apply({"patches": {"windows": ["00:00-00:00"], "delayHours": 1}}).exit_code == 0
    pass_minutes(cluster, 10)
    (available,) = take(outside)
    assert ("v1.35.7 is available" in available.title, "The schedule installs it" in available.body) == (True, True)
    cluster.wait_until(lambda: any(operation.kind == "upgrade" for operation in cluster.operations))
    cluster.finish("upgrade")
    pass_minutes(cluster, 30)
    (result,) = take(outside)
    assert result.kind == ("failure" if is_bad else "success")
    assert ("kfctl upgrade rollback" in result.body) == is_bad


def test_a_dead_destination_delays_no_other_is_reported_and_catches_up(cluster):
    outside = listen(cluster)
    assert cluster.apply(settings(cluster, chat=CHAT, mail=MAIL)).exit_code == 0
    assert [url for url, _ in outside.received] == [MAIL]
    outside.received.clear()
    outside.dead.add(CHAT)
    cluster.power_off("w1")
    pass_minutes(cluster, 9)
    assert [url for url, _ in outside.received] == [MAIL]
    assert "cannot send notifications to chat" in cluster.kfctl("status").output
    outside.dead.clear()
    pass_minutes(cluster, 6)
    assert outside.received[1:] == [(CHAT, outside.received[0][1])]
    assert "cannot send notifications" not in cluster.kfctl("status").output


def test_an_apply_fails_until_its_test_message_arrives(cluster):
    outside = cluster.connect_outside()
    outside.dead.add(MAIL)
    result = cluster.apply(settings(cluster, mail=MAIL))
    assert (result.exit_code, "cannot send a test message to mail" in result.output) == (1, True)
    assert cluster.apply(settings(cluster, mail=CHAT)).exit_code == 0
    pass_minutes(cluster, 2)
    assert take(outside)[0].kind == "info"
    assert cluster.kfctl("status").exit_code == 0


def test_only_the_coordinator_has_the_urls(cluster):
    listen(cluster)
    (destination,) = cluster.coordinator.records.require_cluster().cluster.notifications.destinations
    assert secret_name(destination.url_file) in cluster.coordinator.pki.stored_files()
    assert all(b"notifications" not in document.encode(host.spec) for host in cluster.hosts)
    assert "S3CRET" not in cluster.kfctl("config view").output


def test_the_heartbeat_is_sent_every_minute_and_its_failure_is_reported(cluster):
    outside = cluster.connect_outside()
    url = "https://heartbeat.example.org/S3CRET"
    outside.pages[url] = b"OK"
    (cluster.directory / "heartbeat").write_text(url)
    assert cluster.apply({"notifications": {"heartbeatUrlFile": "heartbeat"}}).exit_code == 0
    cluster.exact = True
    outside.requests.clear()
    cluster.wait(5 * MINUTE)
    assert outside.requests == [url] * 5
    del outside.pages[url]
    cluster.wait(MINUTE)
    overview = callers.overview(cluster)
    assert "HeartbeatFailing" in [finding.reason for finding in overview.findings]
    assert b"S3CRET" not in document.encode(overview)
