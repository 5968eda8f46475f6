"""`hosts[].bmc` and `fencing` in cluster.yaml."""

from pathlib import Path

import pytest
from kubefort.config import power
from kubefort.config.validation import validate
from kubefort.errors import InvalidInput
from kubefort.model.settings.cluster import Cluster, HostEntry
from kubefort.model.settings.power import Bmc, Fencing

PIN = "ab" * 32


def errors(*bmcs: Bmc, fencing: Fencing | None = None) -> list[str]:
    hosts = [HostEntry("cp", "control-plane"), *(HostEntry(f"w{n}", "worker", bmc=b) for n, b in enumerate(bmcs))]
    found = [
        each for each in validate(Cluster("v1.36.2", fencing=fencing or Fencing()), hosts) if each.severity == "error"
    ]
    assert "hunter2" not in str(found)
    return [each.path for each in found]


@pytest.mark.parametrize(
    ("bmc", "field"),
    [
        (Bmc("redfish://[fd00::1]:8443/redfish/v1/Systems/System.Embedded.1", "a", "p", "ca"), None),
        (Bmc("redfish://bmc.example.org", "a", "p", "", ":".join(["AB"] * 32)), None),
        (Bmc("https://10.0.0.1", "a", "p"), ".address"),
        (Bmc("redfish://a:hunter2@10.0.0.1", "a", "p"), ".address"),
        (Bmc("redfish://10.0.0.1/redfish/v1/Systems/..", "a", "p"), ".address"),
        (Bmc("ipmi://010.0.0.1", "a", "p"), ".address"),
        (Bmc("redfish://[:::]", "a", "p"), ".address"),
        (Bmc("ipmi://10.0.0.1:65536", "a", "p"), ".address"),
        (Bmc("ipmi://10.0.0.1/redfish/v1/Systems/1", "a", "p"), ".address"),
        (Bmc("ipmi://10.0.0.1", "a" * 17, "p"), ".username"),
        (Bmc("ipmi://10.0.0.1", "a", ""), ".passwordFile"),
        (Bmc("ipmi://10.0.0.1", "a", "p", "ca"), ""),
        (Bmc("redfish://10.0.0.1", "a", "p", "ca", PIN), ""),
        (Bmc("redfish://10.0.0.1", "a", "p", "", PIN[:40]), ".certificateSHA256"),
    ],
)
def test_a_bmc(bmc: Bmc, field: str | None) -> None:
    assert errors(bmc) == ([] if field is None else [f"hosts[1].bmc{field}"])


@pytest.mark.parametrize(
    ("first", "second", "shared"),
    [
        ("", ":443", True),
        ("", ":444", False),
        ("", "/1", True),
        ("/1", "", True),
        ("/1", "/1/", True),
        ("/1", "/2", False),
    ],
)
def test_two_hosts_cannot_share_a_system(first: str, second: str, shared: bool) -> None:
    bmcs = (Bmc("redfish://bmc" + each.replace("/", "/redfish/v1/Systems/", 1), "a", "p") for each in (first, second))
    assert errors(*bmcs) == (["hosts[2].bmc.address"] if shared else [])


def test_max_missing_is_at_least_one() -> None:
    assert errors(fencing=Fencing(True, 0)) == ["fencing.maxMissing"]


@pytest.mark.parametrize("content", ["", "\n", "a\nb\n", "a" * 21])
def test_a_password_that_ipmi_cannot_use_is_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "p").write_text(content)
    with pytest.raises(InvalidInput):
        power.read([HostEntry("w", "worker", bmc=Bmc("ipmi://bmc", "a", "p"))], tmp_path)
