"""Check, without a change, that this host can be handed back."""

import shutil
import tempfile
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.model.settings.cluster import VirtualIP
from kubefort.model.text import one_line
from kubefort.system import file_status, files
from kubefort.system.process import run

from kubefort_agent.features.hand_back import keepalived
from kubefort_agent.features.virtual_ip.resources import interfaces
from kubefort_agent.system import Host

_NAME = "Keepalived"
_TIMEOUT_S = 20.0


async def can_hand_back(host: Host, spec: NodeSpec) -> list[Check]:
    """Return the reasons why keepalived cannot take over this host's part in the virtual IP."""
    if not spec.holds_vips:
        return []
    try:
        await _require_unused_keepalived(host)
        await _require_working_configuration(host, spec, spec.vips[0])
    except KubefortError as error:
        return [Check(_NAME, "error", error.message, error.hint)]
    return []


async def _require_unused_keepalived(host: Host) -> None:
    unit = await host.systemd.show(keepalived.UNIT)
    if not unit.exists or not shutil.which("keepalived") or not file_status.exists(host.path(keepalived.CURL)):
        raise KubefortError(
            "the virtual IP needs keepalived and curl, which are not both installed",
            "run `apt install keepalived curl`, or `dnf install keepalived curl`",
        )
    is_configured = bool(files.text_or_empty(host.path(keepalived.CONFIG), FileNotFoundError).strip())
    if is_configured or unit.running:
        raise KubefortError(
            f"keepalived is running or has a configuration, {keepalived.CONFIG}, which would be replaced",
            "run `systemctl stop keepalived`, and move the file away; add your settings again after the hand-back",
        )


async def _require_working_configuration(host: Host, spec: NodeSpec, vip: VirtualIP) -> None:
    with tempfile.TemporaryDirectory(prefix="kubefort-keepalived-") as directory:
        path = Path(directory, keepalived.CONFIG.name)
        files.write(path, keepalived.configuration(spec, vip, interfaces(spec, vip, host.root)))
        test = await run("keepalived", "--config-test", f"--use-file={path}", check=False, timeout=_TIMEOUT_S)
    if test.code != 0:
        raise KubefortError(
            f"keepalived rejects the configuration for the virtual IP: {one_line(test.stderr)}",
            "install keepalived 2.2 or newer",
        )
    health = await run(*keepalived.health_check(spec), check=False, timeout=_TIMEOUT_S)
    if health.code != 0:
        raise KubefortError(
            f"keepalived's health check fails, so this host would never hold the address: {one_line(health.stderr)}",
            "run `kfctl doctor`; the API server must answer /readyz without credentials",
        )
