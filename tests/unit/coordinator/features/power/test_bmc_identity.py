"""Which machines count as the host, and may be switched."""

import pytest
from kubefort.model.settings.power import Bmc
from kubefort_coordinator.features.power.bmc.call import BmcRequest
from kubefort_coordinator.features.power.bmc.child import judge

HOST = "4c4c4544-0042-3510-8054-b7c04f4d3232"
PLACEHOLDER = "03000200-0400-0500-0006-000700080009"
ZEROS = "00000000-0000-0000-0000-000000000000"


@pytest.mark.parametrize(
    ("host", "reported", "required", "identity", "allowed"),
    [
        (HOST, HOST.upper(), True, "matches", "on off"),
        (HOST, "44454c4c-4200-1035-8054-b7c04f4d3232", True, "matches", "on off"),
        (HOST, "32324d4f-c0b7-5480-1035-420044454c4c", True, "matches", "on off"),
        (HOST, "4f4d3232-b7c0-8054-1035-420044454c4c", True, "matches", "on off"),
        (HOST, HOST[:-1] + "3", True, "differs", ""),
        (HOST, HOST[:-1] + "3", False, "differs", ""),
        (HOST, "", True, "unknown", "on"),
        ("", HOST, True, "unknown", "on"),
        (ZEROS, ZEROS, True, "unknown", "on"),
        (PLACEHOLDER, PLACEHOLDER, True, "unknown", "on"),
        (HOST, "Not Settable", False, "unknown", "on off"),
    ],
)
def test_identity(host: str, reported: str, required: bool, identity: str, allowed: str) -> None:
    bmc = Bmc("ipmi://bmc", "admin", "", require_uuid=required)
    read, on, off = (judge(BmcRequest(bmc, b"", b"", host, each), reported, "off") for each in ("read", "on", "off"))
    assert (read.identity, read.failure, read.host_state) == (identity, "", "off" if "off" in allowed else "unknown")
    assert (on.failure, off.failure) == tuple("" if each in allowed else "identity" for each in ("on", "off"))


GUID = HOST[:-1] + "3"


@pytest.mark.parametrize(
    ("reported", "others", "identity"), [(GUID, (), "matches"), (HOST, (), "differs"), (GUID, (GUID,), "differs")]
)
def test_pinned_uuid_replaces_the_hosts(reported: str, others: tuple[str, ...], identity: str) -> None:
    bmc = Bmc("ipmi://bmc", "admin", "", system_uuid=GUID.upper())
    reading = judge(BmcRequest(bmc, b"", b"", HOST, "off", others), reported, "on")
    assert (reading.identity, reading.failure) == (identity, "" if identity == "matches" else "identity")
