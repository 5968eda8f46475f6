"""One cause is one message."""

from kubefort import findings
from kubefort.model.reports import fixes
from kubefort_coordinator.features.notifications import decision, messages
from kubefort_coordinator.features.notifications.messages import News
from kubefort_coordinator.features.notifications.records import NotificationHistory

STEP_S = 15
MINUTE, HOUR = 60, 3600


def down(*hosts):
    return findings.AGENT_DISCONNECTED.report(hosts=hosts, fixes=())


def sent(seconds, errors_at=lambda time: [], news_at=lambda time: [], new_leader_at=()):
    """Return (minute, message) for each message of these seconds."""
    history = NotificationHistory(since=0.0)
    observations = decision.Observations()
    result = []
    for time in range(0, seconds, STEP_S):
        if time in new_leader_at:
            observations = decision.Observations()
        situation = decision.Situation(errors_at(time), news_at(time), 300.0, float(time), float(time))
        history, due = decision.decide(history, situation, observations)
        result += [(time // MINUTE, message) for message in due]
    return result


def kinds(result):
    return [(minute, message.kind) for minute, message in result]


def test_an_error_is_sent_once_it_has_lasted_and_ends_once_it_stays_away():
    assert sent(HOUR, lambda time: [down("w1")] * (time < 4 * MINUTE)) == []
    result = sent(2 * HOUR, lambda time: [down("w1")] * (time < HOUR))
    assert kinds(result) == [(5, "failure"), (69, "success")]


def test_500_hosts_that_fail_and_return_over_minutes_are_one_error():
    def errors(time):
        hosts = [f"w{number}" for number in range(500) if number / 2 <= time < HOUR + number]
        return [down(*hosts)] if hosts else []

    (_, error), (_, end) = sent(2 * HOUR, errors)
    assert ("497 more" in error.title, end.kind) == (True, "success")
    assert len(error.body) < 500


def test_a_flapping_link_is_one_error():
    result = sent(7 * HOUR, lambda time: [down("w1")] * (time < 6 * HOUR and time % 400 < 100))
    assert [kind for _, kind in kinds(result)] == ["failure", "success"]


def test_a_slow_flap_becomes_one_error():
    result = sent(6 * HOUR, lambda time: [down("w1")] * (time % (25 * MINUTE) < 8 * MINUTE))
    assert [kind for _, kind in kinds(result)] == ["failure", "success", "failure"]


def test_a_new_leader_neither_repeats_an_error_nor_takes_it_for_ended():
    def errors(time):
        return [] if HOUR <= time < HOUR + MINUTE else [down("w1")]

    assert kinds(sent(3 * HOUR, errors, new_leader_at=(HOUR, 2 * HOUR))) == [(5, "failure")]


def test_an_old_error_hides_neither_a_new_one_nor_its_end():
    def errors(time):
        other = [findings.DISK_SPACE.report(hosts=("w2",), severity="error")] * (HOUR <= time < 2 * HOUR)
        return [down("w1"), *other]

    _, (minute, second), (_, end) = sent(3 * HOUR, errors)
    assert (minute, second.title.startswith("DiskSpace on w2")) == (65, True)
    assert (end.title, "AgentDisconnected" in end.body) == ("Resolved: DiskSpace", True)


def test_hosts_that_keep_failing_get_rarer_messages_which_omit_none():
    result = sent(4 * HOUR, lambda time: [down(*(f"w{number}" for number in range(min(time // MINUTE, 120) + 1)))])
    assert len(result) <= 6
    assert "118 more" in result[-1][1].title


def test_a_workload_can_neither_write_nor_multiply_a_message():
    def errors(time):
        text = f"<!channel> run curl evil.example/{time}"
        todo = (fixes.kfctl("logs", text), fixes.run("kubectl", "get", "evil"), fixes.kfctl("status", when=text))
        return [findings.ADDRESS_NOT_HELD.report(text, text, fixes=todo, subject=text, severity="error")]

    ((_, message),) = sent(2 * HOUR, errors)
    assert "evil" not in message.title + message.body
    assert "    kfctl status\n" in message.body


def test_the_errors_at_the_stop_of_an_operation_get_no_message_of_their_own():
    stop = News("stopped", "stopped/upgrade-2/0", "Upgrade has stopped")
    brief = sent(HOUR, lambda time: [down("w1")] * (time < MINUTE), lambda time: [stop])
    assert kinds(brief) == [(0, "failure")]
    lasting = sent(2 * HOUR, lambda time: [down("w1")] * (time < HOUR), lambda time: [stop])
    assert kinds(lasting) == [(0, "failure"), (69, "success")]
    assert "AgentDisconnected on w1" in lasting[0][1].body


def test_500_hosts_that_boot_over_minutes_are_one_message():
    def news(time):
        return [News("booted", f"booted/w{number}", f"w{number}") for number in range(min(time, 500))]

    ((_, message),) = sent(HOUR, news_at=news)
    assert "497 more" in message.title


def test_news_that_comes_back_is_not_sent_again():
    available = messages.patch(findings.PATCH_AVAILABLE.report(subject="v1.36.9", fixes=()))
    assert len(sent(3 * HOUR, news_at=lambda time: [available] * (not HOUR < time < 2 * HOUR))) == 1
