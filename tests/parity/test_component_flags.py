"""The real binaries accept every flag that Kubefort passes. tests/e2e covers the effect of the flags."""

import re
import subprocess

import msgspec
import pytest
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.settings.removed_flags import REMOVED_FLAGS
from kubefort_agent.core.components import component
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.kubelet import flags
from kubefort_agent.system.facts import HostFacts

from tests.lab.artifacts import fetch_binaries
from tests.support.parity import sample
from tests.support.parity.kubeadm_output import VERSIONS, Stock


@pytest.mark.parametrize("name", [*CONTROL_PLANE_COMPONENTS, "kubelet"])
def test_flags_are_known(name: str, theirs: Stock, spec: NodeSpec, facts: HostFacts) -> None:
    binary = fetch_binaries(theirs.version) / name
    context = Context(msgspec.structs.replace(spec, artifacts=sample.lab_artifacts(theirs.version)), facts)
    if name == "kubelet":
        given = tuple(f"--{flag}={value}" for flag, value in flags(context).items())
    else:
        given = component(name, context).command[1:]
    assert help_exit_code(binary, *given) == 0
    assert help_exit_code(binary, *given, "--no-such-flag=1") != 0


@pytest.mark.parametrize("name", REMOVED_FLAGS)
def test_every_removed_flag_is_listed(name: str) -> None:
    """A removed flag in extraArgs would prevent the new version from starting."""
    old, new = (fetch_binaries(version) / name for version in (VERSIONS[0], VERSIONS[-1]))
    before, after = (
        set(re.findall(r"^ +(?:-\w, )?--([a-z0-9-]+)[ \n]", output_of(binary, "--help"), re.MULTILINE))
        for binary in (old, new)
    )
    unlisted = before - after - REMOVED_FLAGS[name].keys()  # some of them are only hidden
    assert {flag for flag in unlisted if "unknown flag" in output_of(new, f"--{flag}=1", "--help")} == set()


def output_of(binary: object, *arguments: str) -> str:
    ran = subprocess.run((str(binary), *arguments), capture_output=True, text=True, timeout=60, check=False)
    return ran.stdout + ran.stderr


def help_exit_code(binary: object, *arguments: str) -> int:
    """Return the exit code of a --help call. Flags are parsed in order, so --help comes last."""
    return subprocess.run((str(binary), *arguments, "--help"), capture_output=True, timeout=60, check=False).returncode
