"""Messages reach real servers through the real Apprise."""

from unittest.mock import patch

import pytest
from kubefort_coordinator.features.notifications import apprise_call, sender
from kubefort_coordinator.features.notifications.records import Notification
from requests.adapters import HTTPAdapter

from tests.support.servers.destinations import serving_destinations

MESSAGE = Notification("failure", "[shop] <b>w1</b> is down", "Run `kfctl doctor` & <!channel>\n    kfctl nodes")


@pytest.fixture
def servers():
    with serving_destinations() as destinations:
        yield destinations


async def send(url, proxy=None):
    return await sender.delivery_blocker(f"{url}\n".encode(), MESSAGE, proxy or {})


async def test_a_json_webhook_gets_the_message_as_it_is(servers):
    assert await send(f"json://127.0.0.1:{servers.http_port}/alerts") is None
    (post,) = servers.posts
    assert (post["type"], post["title"], post["message"]) == ("failure", MESSAGE.title, MESSAGE.body)


async def test_a_mail_server_gets_plain_text(servers):
    assert await send(f"mailto://127.0.0.1:{servers.smtp_port}?from=shop@example.org&to=ops@example.org") is None
    (mail,) = servers.mails
    assert (mail["Subject"], mail["To"]) == (MESSAGE.title, "ops@example.org")
    assert mail.get_body().get_content_type() == "text/plain"
    assert mail.get_body().get_content().splitlines() == MESSAGE.body.splitlines()


def test_slack_gets_escaped_text_at_its_own_url(servers):
    url = "https://hooks.slack.com/services/T0000000000/B0000000000/XXXXXXXXXXXXXXXXXXXXXXXX"
    real_send = HTTPAdapter.send
    requested = []

    def send_here(adapter, request, **options):
        requested.append(request.url)
        request.url = f"http://127.0.0.1:{servers.http_port}/"
        return real_send(adapter, request, **options | {"proxies": {}})

    # Every request of `requests` passes its adapter, so none can leave this machine.
    with patch.object(HTTPAdapter, "send", send_here):
        assert apprise_call.blocker(url, MESSAGE.kind, MESSAGE.title, MESSAGE.body) is None
    assert requested == [url]
    assert "&lt;!channel&gt;" in str(servers.posts)
    assert "github" not in str(servers.posts)


async def test_a_message_goes_through_the_proxy(servers):
    proxy = f"http://127.0.0.1:{servers.http_port}"
    assert await send("json://alerts.invalid/hook", {"HTTP_PROXY": proxy, "NO_PROXY": ""}) is None
    assert len(servers.posts) == 1


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("json://user:S3CRET@127.0.0.1:{port}/S3CRET-TOKEN", "403"),
        ("json://user:S3CRET@127.0.0.1:1/S3CRET-TOKEN", "onnection"),
        ("mailto://user:S3CRET@127.0.0.1:1?from=shop@example.org", "onnection"),
        ("https://127.0.0.1:1/S3CRET", "jsons://"),
    ],
)
async def test_a_failure_is_explained_without_the_url(servers, url, expected):
    servers.status = 403
    error = await send(url.format(port=servers.http_port))
    assert expected in error
    assert "S3CRET" not in error
