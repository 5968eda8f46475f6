"""The package configurations, systemd units and maintainer scripts."""

import configparser
import re
import subprocess
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import pytest
import yaml
from kubefort import disks
from kubefort.system import paths
from kubefort_agent.core.link.coordinator_address import AgentConfig, load_config
from packaging.requirements import Requirement

import build
import conda
import wheels

PACKAGING = Path(build.HERE)
CONFIG: dict[str, Any] = yaml.safe_load((PACKAGING / "nfpm.yaml").read_text())
SCRIPTS = sorted((PACKAGING / "scripts").iterdir())
SHA256 = "[0-9a-f]{64}"


def unit(name: str) -> configparser.ConfigParser:
    parser = configparser.ConfigParser(strict=False, interpolation=None, delimiters=("=",))
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string((PACKAGING / f"systemd/{name}.service").read_text())
    return parser


def test_binaries_are_executable() -> None:
    binaries = [entry for entry in CONFIG["contents"] if re.match(r"/usr/s?bin/", entry["dst"])]
    assert {Path(each["dst"]).name: each["file_info"]["mode"] for each in binaries} == dict.fromkeys(
        build.LAUNCHERS, 0o755
    )


def test_agent_loads_the_packaged_default_configuration(tmp_path: Path) -> None:
    shipped = PACKAGING / "etc/agent.yaml"
    assert load_config(shipped) == AgentConfig()
    uncommented = tmp_path / "agent.yaml"
    uncommented.write_text(re.sub(r"^#(?=[a-z])", "", shipped.read_text(), flags=re.MULTILINE))
    assert load_config(uncommented).coordinator == ("192.0.2.10:7444",)


@pytest.mark.parametrize("relations", [CONFIG, CONFIG["overrides"]["rpm"]], ids=["deb", "rpm"])
def test_dependencies_are_documented_and_exclude_python_and_the_runtime(relations: dict[str, list[str]]) -> None:
    names = [line.split()[0].lstrip("(") for line in (*relations["depends"], *relations["recommends"])]
    assert not [name for name in names if re.search("python|containerd|containernetworking|runc|cni", name)]
    page = (build.TOP / "docs/reference/package.md").read_text()
    assert not [name for name in names if f"`{name}`" not in page]


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.name)
def test_maintainer_scripts_parse_and_stop_at_the_first_error(path: Path) -> None:
    subprocess.run(["sh", "-n", str(path)], check=True)
    assert "\nset -e\n" in path.read_text()


@pytest.mark.parametrize("name", ["kubefort-agent", "kubefort-coordinator"])
def test_services_use_notify_and_always_restart(name: str) -> None:
    service = unit(name)["Service"]
    expected = {"Type": "notify", "NotifyAccess": "main", "WatchdogSec": "60", "Restart": "always", "RestartSec": "1"}
    assert {key: service.get(key) for key in expected} == expected
    assert unit(name)["Unit"]["StartLimitIntervalSec"] == "0"
    assert service["SyslogIdentifier"] == name


def test_agent_has_no_network_dependency_or_mount_namespace() -> None:
    agent = unit("kubefort-agent")
    for each in (agent, unit("kubefort-vip")):
        assert "network-online.target" not in f"{each['Unit']['After']} {each['Unit'].get('Wants')}".split()
    private = {key for key in agent["Service"] if key.startswith(("Private", "Protect", "ReadOnly", "ReadWrite"))}
    assert private == set()


@pytest.mark.parametrize("name", ["agent", "coordinator"])
def test_services_wait_for_their_disks_and_create_nothing_on_them(name: str) -> None:
    text = (PACKAGING / f"systemd/kubefort-{name}.service").read_text()
    assert f"wait-for-disks {name}; [ $$? != {disks.WAITING} ] || exit 255" in text
    assert f"ConditionPathExists=|{paths.DISK_RECORDS}/" in text
    assert not re.search("^(StateDirectory|ConfigurationDirectory|RequiresMountsFor)=", text, re.MULTILINE)


def test_coordinator_can_write_only_its_state_directory() -> None:
    service = unit("kubefort-coordinator")["Service"]
    assert service["ProtectSystem"] == "strict"
    assert {path.lstrip("-") for path in service["ReadWritePaths"].split()} == {
        "/var/lib/kubefort",
        "/etc/kubefort",
        "/run/kubefort",
    }
    assert service["CapabilityBoundingSet"] == ""
    assert "PrivateTmp" not in service  # a bundle directory can be under /tmp


@pytest.mark.parametrize("name", ["kubefort-agent", "kubefort-coordinator"])
def test_services_use_no_settings_that_fail_in_containers(name: str) -> None:
    service = unit(name)["Service"]
    needs_sys_resource = {"OOMScoreAdjust", "LimitNOFILE", "LimitMEMLOCK", "LimitCORE", "Nice", "IOSchedulingClass"}
    assert needs_sys_resource & set(service) == set()


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def test_pinned_list_matches_the_dependencies_exactly() -> None:
    pending = ["kubefort-proto", "kubefort-agent", "kubefort-coordinator"]
    needed: set[str] = set()
    while pending:
        name = pending.pop()
        if name in needed:
            continue
        needed.add(name)
        for requirement in map(Requirement, distribution(name).requires or []):
            if requirement.marker is None or requirement.marker.evaluate({"python_version": "3.15", "extra": ""}):
                pending.append(canonical(requirement.name))
    ours = {"kubefort-proto", "kubefort-agent", "kubefort-coordinator"}
    unused = {"setuptools", "tzdata"}
    assert needed - ours - unused == {canonical(line.split("==")[0]) for line in wheels.pinned()}


def test_every_shipped_wheel_is_pinned_by_hash() -> None:
    pins = wheels.pinned()
    assert pins.keys() == wheels.pinned(PACKAGING / "requirements.txt").keys(), "run `make pins`"
    assert [
        pin for pin, hashes in pins.items() if not re.fullmatch(f"(--hash=sha256:{SHA256})+", "".join(hashes))
    ] == []


@pytest.mark.parametrize("machine", build.MACHINES)
def test_the_shipped_python_is_pinned_by_hash(machine: str) -> None:
    pins = conda.pinned(machine)
    assert any("/python-" in pin.path for pin in pins)
    assert [pin.path for pin in pins if not re.fullmatch(SHA256, pin.sha256)] == []


def test_rpm_brings_the_container_policy_only_to_a_host_with_selinux() -> None:
    assert "(container-selinux if selinux-policy-targeted)" in CONFIG["overrides"]["rpm"]["depends"]
