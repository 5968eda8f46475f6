"""The cluster installs patches from a local copy of the download site, and tells a webhook and a mail server."""

import contextlib
import json
import time
from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Any

from tests.lab.artifacts import CURRENT
from tests.support.cluster import checks, patch_site, web
from tests.support.cluster.operator import Operator
from tests.support.servers.destinations import Destinations, serving_destinations

BAD_PATCH = "v1.34.4"
BAD_KUBELET = f"""#!/bin/sh
case " $* " in *" --version "*) echo Kubernetes {BAD_PATCH}; exit 0 ;; esac
echo "panic: this release does not start" >&2
exit 1
""".encode()
ALWAYS = "00:00-00:00"
OFF = {"patches": {"check": False, "windows": []}, "notifications": {"destinations": [], "heartbeatUrlFile": ""}}
QUIET_S = 90
"""Longer than `errorAfterMinutes`, so that a second message would have come."""


def a_wrong_site_changes_nothing(operator: Operator) -> None:
    answers = {"older": b"v1.34.0", "malformed": b"<html>v1.34.3</html>", "other-minor": b"v1.35.2"}
    bundles = operator.first.run("kfctl", "bundle", "list")
    with patch_site.running(operator) as mirror:
        for name, answer in answers.items():
            page = f"/{name}/release/stable-1.34.txt"
            mirror.site.files[page] = answer
            sites = mirror.settings | {"binariesUrl": f"{mirror.site.base}/{name}"}
            operator.change({"patches": {"check": True, "windows": [ALWAYS], "delayHours": 0, **sites}})
            operator.retry(f"the leader asks for {page}", lambda page=page: page in mirror.site.seen, 90)
            expected = set() if name == "older" else {"PatchCheckFailed"}
            operator.retry("status has the result", lambda expected=expected: _patch_findings(operator) == expected, 30)
        assert len(mirror.site.seen) == len(answers), mirror.site.seen
    assert (_upgrades(operator), operator.first.run("kfctl", "bundle", "list")) == ([], bundles)
    operator.change(OFF)


def a_patch_is_installed_in_its_window(operator: Operator) -> None:
    with patch_site.running(operator) as mirror, _listening(operator) as destinations:
        mirror.publish(CURRENT)
        local_time = datetime.fromisoformat(operator.first.run("date", "+%FT%T").strip())
        opens = (local_time + timedelta(minutes=2)).replace(second=0)
        opens_at = time.time() + (opens - local_time).total_seconds()
        window = f"{opens:%H:%M}-{opens + timedelta(hours=1):%H:%M}"
        operator.change({"patches": {"check": True, "windows": [window], "delayHours": 0, **mirror.settings}})
        operator.lab.observe()
        with web.no_downtime(operator, "scheduled patch"):
            upgrade = _wait_for_upgrade(operator, CURRENT)
        assert (upgrade["status"], upgrade["requestedBy"]) == ("succeeded", "scheduler"), upgrade
        assert upgrade["created"] >= opens_at - 2
        operator.version = CURRENT
        available, installed = _wait_for_messages(operator, destinations, 2)
        assert (f"{CURRENT} is available" in available["title"], installed["type"]) == (True, "success")
        assert destinations.gets, "no heartbeat has arrived"
    operator.change({"patches": OFF["patches"]})


def a_bad_patch_stops_at_one_host(operator: Operator) -> None:
    def kubelet_starts() -> list[str]:
        return [host.run("systemctl", "show", "kubelet", "--property=InvocationID") for host in operator.hosts]

    before = kubelet_starts()
    with patch_site.running(operator) as mirror, _listening(operator) as destinations:
        mirror.publish(BAD_PATCH, {"kubelet": BAD_KUBELET})
        operator.change({"patches": {"check": True, "windows": [ALWAYS], "delayHours": 0, **mirror.settings}})
        upgrade = _wait_for_upgrade(operator, BAD_PATCH)
        assert upgrade["status"] == "paused", upgrade
        assert sum(old != new for old, new in zip(before, kubelet_starts(), strict=True)) == 1
        assert checks.kubelets(operator) == {operator.version}
        _wait_for_messages(operator, destinations, 2)
        time.sleep(QUIET_S)
        _, stopped = _wait_for_messages(operator, destinations, 2)
        assert (stopped["type"], "kfctl upgrade rollback" in stopped["message"]) == ("failure", True)
        assert "PatchScheduleSuspended" in _patch_findings(operator)
    operator.kfctl("upgrade", "rollback", "--yes", timeout=900)
    operator.change(OFF)


@contextlib.contextmanager
def _listening(operator: Operator) -> Iterator[Destinations]:
    """Give the cluster a webhook, a mailbox and a heartbeat, and take the test messages."""
    address = patch_site.gateway(operator)
    with serving_destinations(address) as destinations:
        urls = {
            "webhook": f"json://{address}:{destinations.http_port}/alerts",
            "mail": f"mailto://{address}:{destinations.smtp_port}?from=cluster@example.org&to=ops@example.org",
        }
        for name, url in {**urls, "heartbeat": f"http://{address}:{destinations.http_port}/alive"}.items():
            operator.first.write(f"/root/{name}-url", f"{url}\n")
        entries = [{"name": name, "urlFile": f"{name}-url"} for name in urls]
        settings = {"destinations": entries, "heartbeatUrlFile": "heartbeat-url", "errorAfterMinutes": 1}
        operator.change({"notifications": settings})
        assert (len(destinations.posts), len(destinations.mails)) == (1, 1), "apply waits for its test messages"
        destinations.posts.clear()
        destinations.mails.clear()
        yield destinations
        operator.change({"notifications": OFF["notifications"]})


def _wait_for_messages(operator: Operator, destinations: Destinations, count: int) -> list[Any]:
    """Return the webhook's messages, once it and the mail server have got exactly this many."""
    operator.retry("the messages arrive", lambda: min(len(destinations.posts), len(destinations.mails)) >= count, 120)
    print(json.dumps(destinations.posts, indent=1))
    assert len(destinations.posts) == count
    assert [mail["Subject"] for mail in destinations.mails] == [post["title"] for post in destinations.posts]
    return destinations.posts


def _upgrades(operator: Operator) -> list[Any]:
    operations = json.loads(operator.first.run("kfctl", "operation", "list", "-o", "json"))
    return [operation for operation in operations if operation["kind"] == "upgrade"]


def _wait_for_upgrade(operator: Operator, version: str) -> Any:
    """Return the upgrade to a version once it has ended or paused. This only reads."""

    def has_started() -> bool:
        assert "PatchBlocked" not in _patch_findings(operator), operator.kfctl("doctor")
        return any(version in upgrade["title"] for upgrade in _upgrades(operator))

    operator.retry(f"the schedule starts the upgrade to {version}", has_started, 600, interval=10)
    operator.retry("the upgrade ends", lambda: _upgrades(operator)[-1]["status"] != "running", 1500, interval=10)
    return _upgrades(operator)[-1]


def _patch_findings(operator: Operator) -> set[str]:
    _, output = operator.first.run_coded("kfctl", "status", "-o", "json", check=False)
    status, _ = json.JSONDecoder().raw_decode(output)
    return {finding["reason"] for finding in status["findings"] if finding["reason"].startswith("Patch")}
