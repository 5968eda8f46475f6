import re

import msgspec
from kubefort.model.network.vip import HealthStatus, PeerStatus
from kubefort_agent.vip import metrics

from tests.support.vip.status import BACKUP

STATUS = msgspec.structs.replace(
    BACKUP,
    transitions=3,
    sent=1234567890123,
    lost=2,
    rejected={"ttl": 4, "auth-forged": 5},
    peers=(
        PeerStatus(address="10.0.0.1", priority=254, interval_ms=100, ago_s=0.05, adverts=22, clock_offset_s=-0.25),
    ),
    health=HealthStatus(healthy=False, cause="hung", reason="", checks=9, failures=7),
)


def samples(text: str) -> dict[str, float]:
    return {name: float(value) for name, _, value in (x.rpartition(" ") for x in text.splitlines() if x[0] != "#")}


def test_every_counter_is_a_sample() -> None:
    found = samples(metrics.text(STATUS))
    assert found['kubefort_vip_state{state="backup"}'] == 1
    assert found['kubefort_vip_state{state="active"}'] == 0
    assert found["kubefort_vip_holder"] == 0
    assert found["kubefort_vip_transitions_total"] == 3
    assert found["kubefort_vip_adverts_sent_total"] == 1234567890123
    assert found["kubefort_vip_adverts_lost_total"] == 2
    assert found['kubefort_vip_packets_refused_total{reason="auth-forged"}'] == 5
    assert found['kubefort_vip_peer_clock_offset_seconds{peer="10.0.0.1"}'] == -0.25
    assert found["kubefort_vip_healthy"] == 0
    assert found["kubefort_vip_advert_interval_seconds"] == 0.1


def test_every_line_is_in_the_exposition_format() -> None:
    sample = re.compile(r'kubefort_vip_[a-z_]+(\{[a-z]+="[^"\\\n]*"\})? -?[0-9.e+-]+')
    comment = re.compile(r"# (HELP kubefort_vip_[a-z_]+ .+|TYPE kubefort_vip_[a-z_]+ (gauge|counter))")
    text = metrics.text(STATUS)
    assert text.endswith("\n")
    for line in text.splitlines():
        assert (comment if line.startswith("#") else sample).fullmatch(line), line


def test_label_values_are_escaped() -> None:
    odd = msgspec.structs.replace(STATUS, rejected={'a"b\\c\n': 1})
    assert r'kubefort_vip_packets_refused_total{reason="a\"b\\c\n"} 1' in metrics.text(odd)
