"""What kfctl can find out: from the coordinator, and from this host where the coordinator does not answer."""

from __future__ import annotations

import datetime
from pathlib import Path

from kubefort.errors import KubefortError, Refused
from kubefort.kubeadm.run_modes import run_modes
from kubefort.model import document
from kubefort.model.spec import NodeSpec
from kubefort.model.status import Condition
from kubefort.pki.identity import Identity
from kubefort.system import paths
from kubefort.system.process import CommandFailed, run

from kfctl.api import credentials
from kfctl.api.client import connect
from kfctl.local.enrolment import check_valid
from kfctl.output.diagnosis import Finding, findings, unhealthy

_UNITS = ("kubefort-coordinator.service", "kubefort-agent.service", "kubefort-vip.service")
_PROPERTIES = "UnitFileState,ActiveState,ConditionResult"


async def examine(config: Path) -> tuple[Finding, ...]:
    """All findings; a coordinator that cannot be asked is one of them."""
    try:
        async with connect(config) as client:
            overview = await client.checked_overview()
            found = list(findings(overview))
            if not await client.bundles():
                found.append(Finding("the coordinator has no bundle", "", "kfctl bundle add FOLDER"))
    except KubefortError as error:
        found = [Finding(error.message, "", error.hint, reason="CoordinatorUnavailable"), *await _components()]
    found += await _services()
    found += _membership()
    found += _identity(config)
    return tuple(found)


async def _components() -> list[Finding]:
    """What is not well on this very host, as its agent's program finds without a coordinator."""
    try:
        spec = document.decode(paths.SPEC.read_bytes(), NodeSpec, str(paths.SPEC))
        said = await run("kubefort-agent", "health", check=False, timeout=30)
        conditions = document.decode(said.stdout, tuple[Condition, ...], "what kubefort-agent health says")
    except (KubefortError, OSError):
        return []  # no member, not root, or no agent: the other findings say so
    return [
        unhealthy(spec.node.name, each, run_modes(spec).get(each.name, ""), 0.0, connected=False)
        for each in conditions
        if not each.ok
    ]


async def _services() -> list[Finding]:
    """Services of ours on this host that are enabled, have something to do (their unit's condition) and do not run."""
    found: list[Finding] = []
    for unit in _UNITS:
        try:
            said = await run("systemctl", "show", unit, f"--property={_PROPERTIES}", check=False, timeout=10)
        except CommandFailed:
            return found
        state = dict(line.split("=", 1) for line in said.stdout.splitlines() if "=" in line)
        wanted = state.get("UnitFileState") == "enabled" and state.get("ConditionResult") != "no"
        if wanted and state.get("ActiveState") not in ("active", "activating"):
            why = f"it is {state.get('ActiveState')}"
            found.append(Finding(f"{unit} does not run on this host", why, f"journalctl -u {unit} -n 50"))
    return found


def _membership() -> list[Finding]:
    """This host's own identity, where it has ended."""
    try:
        check_valid(Identity.load(paths.IDENTITY))
    except Refused as error:
        return [Finding(error.message, "", error.hint)]
    except (KubefortError, OSError):
        return []  # no member, or not root
    return []


def _identity(config: Path) -> list[Finding]:
    """The operator's certificate, where it ends soon."""
    try:
        expires = credentials.load(config).identity.expires
    except KubefortError:
        return []
    left = expires - datetime.datetime.now(datetime.timezone.utc)
    if not datetime.timedelta() < left <= datetime.timedelta(days=14):
        return []
    why = f"it is good until {expires:%Y-%m-%d %H:%M} UTC"
    command = f"on the coordinator's host, as root: rm {config} && kfctl init"
    return [Finding("the operator's certificate ends soon", why, command, severity="warning")]
