"""The real programs parse every flag that we give them; what they do with it is seen in tests/e2e."""

from __future__ import annotations

import re
import subprocess

import msgspec
import pytest
from kubefort.kubeadm.names import CONTROL_PLANE_COMPONENTS
from kubefort.model.removed_flags import REMOVED_FLAGS
from kubefort.model.spec import NodeSpec
from kubefort_agent.components import Context, component
from kubefort_agent.components.kubelet import flags
from kubefort_agent.host.facts import HostFacts

from tests.lab.artifacts import fetch_binaries
from tests.support.conformance import sample
from tests.support.conformance.kubeadm_output import VERSIONS, Stock


@pytest.mark.parametrize("name", [*CONTROL_PLANE_COMPONENTS, "kubelet"])
def test_flags_are_known(name: str, theirs: Stock, spec: NodeSpec, facts: HostFacts) -> None:
    program = fetch_binaries(theirs.version) / name
    context = Context(msgspec.structs.replace(spec, artifacts=sample.lab_artifacts(theirs.version)), facts)
    if name == "kubelet":
        given = tuple(f"--{flag}={value}" for flag, value in flags(context).items())
    else:
        given = component(name, context).command[1:]
    assert ask(program, *given) == 0
    assert ask(program, *given, "--no-such-flag=1") != 0


@pytest.mark.parametrize("name", REMOVED_FLAGS)
def test_an_upgrade_knows_every_flag_that_is_gone(name: str) -> None:
    """An operator's flag that the new version does not know would stop it at its first start."""
    old, new = (fetch_binaries(version) / name for version in (VERSIONS[0], VERSIONS[-1]))
    before, after = (
        set(re.findall(r"^ +(?:-\w, )?--([a-z0-9-]+)[ \n]", said(program, "--help"), re.MULTILINE))
        for program in (old, new)
    )
    unlisted = before - after - REMOVED_FLAGS[name].keys()  # some of them are only hidden
    assert {flag for flag in unlisted if "unknown flag" in said(new, f"--{flag}=1", "--help")} == set()


def said(program: object, *arguments: str) -> str:
    ran = subprocess.run((str(program), *arguments), capture_output=True, text=True, timeout=60, check=False)
    return ran.stdout + ran.stderr


def ask(program: object, *arguments: str) -> int:
    """Exit code of a call that only prints the usage. Flags are parsed in order, so the question comes last."""
    return subprocess.run((str(program), *arguments, "--help"), capture_output=True, timeout=60, check=False).returncode
