"""Certificate renewal and key rotation."""

import base64

import pytest
from kubefort.errors import KubefortError
from kubefort.model.operations.operation import GateSettings, RenewArguments, RotateArguments
from kubefort.model.settings.keys import SECRETS, STEPS
from kubefort_coordinator.lifecycle.certificates.rotate import RecordKeyStep

from tests.explore import rest
from tests.explore.crashes import Killer

ALL = tuple(SECRETS)
CA = ("kubernetes", "etcd", "front-proxy")
QUICK = GateSettings(settle_s=0.0)


@pytest.fixture
def encrypted(simulate):
    return simulate(1, 0, encryption_at_rest=True)


def rotate(cluster, *keys, **more):
    return cluster.run("rotate", RotateArguments(keys, token_refresh_s=0.0, gate=QUICK, **more))


def certificates(cluster):
    return {name: cluster.coordinator.credentials.ca(name).certificate for name in CA}


def wait_for(cluster, what):
    cluster.wait_until(lambda: any(what in phase.waiting_for for phase in cluster.operation().phases), within=600)


def test_every_host_completes_a_step_before_the_next(simulate):
    def note_step(kind, name):
        if kind == "host" and (step := records.require_host(name).key_step) and (name, step) not in taken:
            taken.append((name, step))

    cluster = simulate(3, 1, encryption_at_rest=True)
    records, before, taken = cluster.coordinator.records, certificates(cluster), []
    records.watchers.append(note_step)
    ended = rotate(cluster, *ALL)
    assert (ended.status, ended.error) == ("succeeded", "")
    order = ("cp2", "cp3", "cp1", "w1")  # cp1 has the virtual IP
    assert taken == [(name, step) for step in STEPS[1:] for name in order]
    after = certificates(cluster)
    assert all(before[name] not in after[name] for name in before)
    record = records.require_cluster()
    assert (record.rotation, record.key_versions) == (None, dict.fromkeys(ALL, 2))
    assert {host.key_step for host in records.hosts()} == {""}
    spec = cluster.host("cp1").spec
    assert spec.rotating_keys == ()
    assert spec.secrets.keys() == {name for names in SECRETS.values() for name in names} - {"pki/ca-signing.crt"}
    assert cluster.host("w1").spec.secrets.keys() == {"pki/ca.crt"}


def test_rotation_can_stop_between_steps_and_hosts_can_join(encrypted):
    before = certificates(encrypted)
    assert rotate(encrypted, *CA, until="accept").status == "succeeded"
    both = certificates(encrypted)
    assert all(both[name].startswith(before[name]) and both[name] != before[name] for name in before)
    with pytest.raises(KubefortError, match="accept step"):
        rotate(encrypted, *CA, until="accept")
    with pytest.raises(KubefortError, match="kubernetes, etcd, front-proxy"):
        rotate(encrypted, "encryption")
    encrypted.join("w9")
    assert encrypted.finish().status == "succeeded"
    assert encrypted.coordinator.records.require_host("w9").key_step == "accept"
    ended = rotate(encrypted, *CA)
    assert ended.status == "succeeded"
    assert [phase.name for phase in ended.phases].count("record-key-step") == 2, "`accept` is not repeated"
    assert all(not certificates(encrypted)[name].startswith(before[name]) for name in before)


def test_rotation_gives_a_half_joined_worker_the_keys_without_waiting_for_it(encrypted):
    publisher = encrypted.coordinator.publisher
    encrypted.join("w9", is_silent=True)
    encrypted.abort()
    publisher.update_host("w9", stage="node")
    before = publisher.spec("w9")
    assert rotate(encrypted, *CA).status == "succeeded"
    after = publisher.spec("w9")
    assert after.secrets["pki/ca.crt"] != before.secrets.get("pki/ca.crt")
    assert "kubelet" in after.restarts.keys() - before.restarts.keys()


def test_rotation_updates_ca_bundles_workloads_and_secrets(encrypted):
    def publish(bundle):
        """Do the controller manager's part."""
        api, encoded = encrypted.api, base64.b64encode(bundle.encode()).decode()
        api.put("configmaps", {"metadata": {"name": "kube-root-ca.crt", **namespace}, "data": {"ca.crt": bundle}})
        token = {"type": "kubernetes.io/service-account-token", "data": {"ca.crt": encoded}}
        api.put("secrets", {"metadata": {"name": "t", **namespace}, **token})

    def proxy():
        return encrypted.api.get("daemonsets", "kube-proxy", "kube-system")

    namespace = {"namespace": "default"}
    publish(certificates(encrypted)["kubernetes"])
    encrypted.start("rotate", RotateArguments(("kubernetes", "encryption"), "use", gate=QUICK))
    wait_for(encrypted, "kube-root-ca.crt in default")
    both = certificates(encrypted)["kubernetes"]
    assert both.count("BEGIN CERTIFICATE") == 2
    before = encrypted.api.pin("daemonsets", proxy(), {})
    publish(both)
    wait_for(encrypted, "DaemonSet kube-system/kube-proxy")
    assert proxy()["spec"]["template"] != before["spec"]["template"]
    encrypted.api.unpin("daemonsets", proxy())
    wait_for(encrypted, "kube-root-ca.crt in default")  # the new CA now comes first
    publish(certificates(encrypted)["kubernetes"])
    assert encrypted.finish().status == "succeeded"
    assert ("PATCH secrets/t", {}) in [(str(write), write.body) for write in encrypted.writes]


def test_rotation_survives_a_crash_at_every_journal_entry(encrypted):
    killer, before = Killer(encrypted), certificates(encrypted)
    ended = killer.run("rotate", RotateArguments(("kubernetes", "service-account"), token_refresh_s=0.0, gate=QUICK))
    assert (ended.status, ended.error) == ("succeeded", "")
    assert len(killer.seen) >= 4 * len(ended.phases)
    record = encrypted.coordinator.records.require_cluster()
    assert (record.rotation, record.key_versions) == (None, {"kubernetes": 2, "service-account": 2})
    after = certificates(encrypted)
    assert {name for name in before if after[name] != before[name]} == {"kubernetes"}


def test_certificates_are_renewed_one_host_at_a_time(simulate):
    cluster = simulate(3, 2)
    ended = cluster.run("renew", RenewArguments(hosts=("cp2", "cp1"), gate=QUICK))
    assert (ended.status, [phase.host for phase in ended.phases]) == ("succeeded", ["", "cp2", "", "cp1", ""])
    wanted = [host.spec.renew_before for host in cluster.hosts[:3]]
    assert wanted[0] == wanted[1] > wanted[2] == 0.0


def test_invalid_renewals_and_rotations_are_refused(cluster):
    for kind, arguments, words in (
        ("renew", RenewArguments(hosts=("w1",)), "w1: not a control-plane host"),
        ("rotate", RotateArguments(CA, skipped=("w1",)), "cannot skip w1"),
        ("rotate", RotateArguments(()), "at least one key"),
        ("rotate", RotateArguments(("encryption",)), "not encrypted at rest"),
    ):
        with pytest.raises(KubefortError, match=words):
            cluster.start(kind, arguments)


def test_separate_drop_step_still_waits_for_token_refresh(encrypted):
    assert rotate(encrypted, "service-account", until="use").status == "succeeded"
    used = encrypted.coordinator.records.require_cluster().rotation.done_at
    encrypted.start("rotate", RotateArguments(("service-account",), gate=QUICK))
    encrypted.wait(used + 64 * 60 - encrypted.now)
    assert "old tokens" in encrypted.operation().phases[0].waiting_for
    encrypted.wait(2 * 60)
    assert encrypted.operation().phases[0].status == "done"


def test_no_key_is_dropped_before_every_secret_is_reencrypted(encrypted):
    def webhook(request):
        return rest.status(403, "Forbidden", "a webhook says no") if str(request) == "PATCH secrets/s" else None

    encrypted.api.put("secrets", {"metadata": {"name": "s", "namespace": "default"}})
    remove_webhook = encrypted.intercept(webhook)
    assert "a webhook says no" in rotate(encrypted, "encryption", until="use").error
    assert "a webhook says no" in rotate(encrypted, "encryption").error
    remove_webhook()
    encrypted.do(
        RecordKeyStep(step="accept").run(encrypted.coordinator)
    )  # as if the operation restarted from its start
    assert encrypted.coordinator.records.require_host("cp1").key_step == "use"
    assert rotate(encrypted, "encryption").status == "succeeded"
    assert ("PATCH secrets/s", {}) in [(str(write), write.body) for write in encrypted.writes]
