"""The BMC client against ipmi_sim and sushy-tools, and against a server that misbehaves as no emulator does."""

import http.server
import json
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kubefort.model.settings.power import Bmc
from kubefort_coordinator.features.power.bmc.call import Action, BmcRequest, call
from msgspec.structs import replace

from tests.lab.bmc import Emulator
from tests.support.bmc import UUID, running_bmc

OTHER = "9b2f6c1e-77aa-4d03-a1c5-0e84d2b6f319"
SYSTEM = "/redfish/v1/Systems/1"


def request(bmc: Emulator, action: Action = "read", uuid: str = UUID) -> BmcRequest:
    ca = bmc.ca_file.read_bytes() if bmc.protocol == "redfish" else b""
    return BmcRequest(Bmc(bmc.address, bmc.username, ""), bmc.password.encode(), ca, uuid, action)


@pytest.fixture(scope="module")
def redfish(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Emulator]:
    with running_bmc(tmp_path_factory.mktemp("bmc"), "redfish") as emulator:
        yield emulator


@pytest.fixture(params=["ipmi", "redfish"])
def bmc(request: pytest.FixtureRequest, tmp_path: Path, redfish: Emulator) -> Iterator[Emulator]:
    if request.param == "redfish":
        yield redfish
    else:
        with running_bmc(tmp_path, "ipmi") as emulator:
            yield emulator


async def test_only_the_hosts_own_machine_is_switched(bmc: Emulator) -> None:
    refused = await call(request(bmc, "off", OTHER))
    assert (refused.failure, refused.identity, bmc.requests()) == ("identity", "differs", [])
    assert ((await call(request(bmc, "off"))).host_state, bmc.on) == ("on", False)
    assert ((await call(request(bmc, "on"))).host_state, bmc.requests()) == ("off", ["off", "on"])


async def test_a_wrong_password_is_a_login_failure(bmc: Emulator) -> None:
    assert (await call(replace(request(bmc), password=b"wrong"))).failure == "login"


@pytest.mark.slow
async def test_a_stopped_bmc_is_unreachable(bmc: Emulator, tmp_path: Path) -> None:
    with running_bmc(tmp_path / "stopped", bmc.protocol) as stopped:
        pass
    assert (await call(request(stopped))).failure == "unreachable"


async def test_a_call_ends_at_its_time_limit(redfish: Emulator) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = Bmc(f"redfish://127.0.0.1:{silent.getsockname()[1]}", "admin", "")
        assert (await call(replace(request(redfish), bmc=settings), 0.2)).failure == "timeout"


class Scripted(http.server.ThreadingHTTPServer):
    """A Redfish service with the emulator's certificate. An answer is a body, a status, or the URL to redirect to."""

    def __init__(self, emulator: Emulator) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(emulator.directory / "bmc.crt", emulator.directory / "bmc.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.asked: list[str] = []
        self.system: dict[str, Any] = {"Id": "1", "UUID": UUID, "PowerState": "On"}
        self.system["Actions"] = {"#ComputerSystem.Reset": {"target": "/reset"}}
        self.answers: dict[str, dict[str, Any] | int | str] = {
            "/redfish/v1/": {"Id": "root", "Name": "root", "Systems": {"@odata.id": "/redfish/v1/Systems"}},
            "/redfish/v1/Systems": {"Members": [{"@odata.id": SYSTEM}]},
            SYSTEM: self.system,
            "/reset": {},
        }
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.settings = Bmc(self.url.replace("https", "redfish"), "admin", "", "", emulator.certificate_sha256)

    def request(self, action: Action = "read", **changes: Any) -> BmcRequest:
        return BmcRequest(replace(self.settings, **changes), b"s3cret", b"", UUID, action)


class Handler(http.server.BaseHTTPRequestHandler):
    server: Scripted

    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answer = self.server.answers[self.path]
        self.send_response(answer if isinstance(answer, int) else 307 if isinstance(answer, str) else 200)
        if isinstance(answer, str):
            self.send_header("Location", answer)
        self.end_headers()
        echo = {"error": {"message": f"s3cret {self.headers['Authorization']}"}}
        self.wfile.write(json.dumps(answer if isinstance(answer, dict) else echo).encode())

    def do_POST(self) -> None:
        self.do_GET()


@pytest.fixture
def servers(redfish: Emulator) -> Iterator[tuple[Scripted, Scripted]]:
    """Yield the BMC, and another server that has the same certificate."""
    with Scripted(redfish) as first, Scripted(redfish) as second:
        for each in (first, second):
            threading.Thread(target=each.serve_forever, args=(0.01,), daemon=True).start()
        yield first, second
        first.shutdown()
        second.shutdown()


@pytest.mark.parametrize("pin", ["ab" * 32, pytest.param("", marks=pytest.mark.slow)])
async def test_nothing_is_sent_to_an_untrusted_certificate(servers: tuple[Scripted, Scripted], pin: str) -> None:
    server, _ = servers
    reading = await call(server.request(certificate_sha256=pin))
    assert (reading.failure, server.asked) == ("certificate", [])
    assert server.settings.certificate_sha256 in reading.message


@pytest.mark.slow
async def test_a_ca_does_not_vouch_for_another_name(redfish: Emulator) -> None:
    settings = Bmc(f"redfish://localhost:{redfish.port}", "admin", "")
    assert (await call(replace(request(redfish), bmc=settings))).failure == "certificate"


@pytest.mark.slow
async def test_the_pin_is_checked_on_every_connection(servers: tuple[Scripted, Scripted], redfish: Emulator) -> None:
    server, _ = servers
    tls = server.socket
    assert isinstance(tls, ssl.SSLSocket)

    def swap(connection: Any, _name: str | None, _context: Any) -> None:
        if server.asked:
            connection.context = impostor

    impostor = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    impostor.load_cert_chain(redfish.ca_file, redfish.directory / "ca.key")
    tls.context.sni_callback = swap
    assert ((await call(server.request())).failure, server.asked) == ("certificate", ["/redfish/v1/"])


@pytest.mark.parametrize(
    "how", ["redirect", *(pytest.param(each, marks=pytest.mark.slow) for each in ("link", "action"))]
)
async def test_no_request_goes_to_another_address(servers: tuple[Scripted, Scripted], how: str) -> None:
    server, other = servers
    if how == "redirect":
        server.answers[SYSTEM] = other.url + SYSTEM
    elif how == "link":
        server.answers["/redfish/v1/Systems"] = {"Members": [{"@odata.id": other.url + SYSTEM}]}
    else:
        server.system["Actions"]["#ComputerSystem.Reset"]["target"] = f"{other.url}/reset"
    assert ((await call(server.request("off"))).failure, other.asked) == ("bad-answer", [])


async def test_powering_off_is_on_and_own_redirects_are_followed_without_a_proxy(
    servers: tuple[Scripted, Scripted], monkeypatch: pytest.MonkeyPatch
) -> None:
    server, other = servers
    monkeypatch.setenv("https_proxy", other.url)
    monkeypatch.setenv("no_proxy", "")
    server.answers |= {SYSTEM: f"{SYSTEM}/", f"{SYSTEM}/": server.system | {"PowerState": "PoweringOff"}}
    assert ((await call(server.request("off"))).host_state, server.asked[-1]) == ("on", "/reset")


@pytest.mark.slow
@pytest.mark.parametrize("answer", [500, 404, SYSTEM, {"PowerState": "s3cret"}, {"Name": "x" * (1 << 20)}])
async def test_a_bad_answer_is_not_quoted(servers: tuple[Scripted, Scripted], answer: Any) -> None:
    server, _ = servers
    server.answers[SYSTEM] = server.system | answer if isinstance(answer, dict) else answer
    reading = await call(server.request("off"))
    assert (reading.failure, reading.state, "/reset" in server.asked) == ("bad-answer", "unknown", False)
    assert "s3cret" not in reading.message
    assert "Basic" not in reading.message


@pytest.mark.slow
async def test_invalid_fields_that_are_not_about_power_are_ignored(servers: tuple[Scripted, Scripted]) -> None:
    server, _ = servers
    server.system["BootProgress"] = {"LastStateTime": "0000-00-00T00:00:00+00:00"}
    server.system["MemorySummary"] = {"TotalSystemMemoryGiB": "N/A", "Status": None}
    assert ((await call(server.request("off"))).host_state, server.asked[-1]) == ("on", "/reset")


@pytest.mark.slow
async def test_outdated_tls_is_not_taken_for_silence(servers: tuple[Scripted, Scripted]) -> None:
    server, _ = servers
    assert isinstance(server.socket, ssl.SSLSocket)
    server.socket.context.maximum_version = ssl.TLSVersion.TLSv1_2
    server.socket.context.set_ciphers("AES128-SHA")
    assert (await call(server.request())).failure == "bad-answer"


@pytest.mark.slow
async def test_one_of_several_systems_must_be_named(servers: tuple[Scripted, Scripted]) -> None:
    server, _ = servers
    server.answers["/redfish/v1/Systems"] = {"Members": [{"@odata.id": each} for each in (f"{SYSTEM}0", SYSTEM)]}
    reading = await call(server.request("off"))
    assert (reading.failure, f"{SYSTEM}0" in reading.message, "/reset" in server.asked) == ("bad-answer", True, False)
    assert (await call(server.request(address=server.settings.address + SYSTEM))).host_state == "on"
