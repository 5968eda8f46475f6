"""`kfctl reset`: reset this host without a coordinator, using the agent's normal cleanup."""

import asyncio

import msgspec
import yaml
from kubefort.errors import KubefortError
from kubefort.model import document
from kubefort.model.hosts.spec import decode_stored
from kubefort.pki import enrolment_state
from kubefort.system import file_status, files, paths
from kubefort.system.retry import backoff, within

from kfctl.local import coordinator_setup, disks, this_host
from kfctl.local.enrolment import AGENT


async def clean(timeout: float) -> None:
    """Give the agent an "absent" spec, wait until it has removed all its resources, then delete the enrolment."""
    this_host.require_root("reset")
    disks.require_data("config", "state")
    await this_host.stop_service(AGENT)
    if _has_resources_to_remove():
        _write_absent_spec()
        await this_host.start_service(AGENT)
        try:
            await within(timeout, _wait_until_clean())
        except TimeoutError as error:
            raise KubefortError(
                f"timed out after {timeout:.0f}s: the agent has {_count_owned_resources()} resource(s) left to remove",
                "check `journalctl -u kubefort-agent -n 50`, then re-run the command",
            ) from error
        await this_host.stop_service(AGENT)
    await coordinator_setup.close_ports()
    enrolment_state.clear_enrolment()


def _count_owned_resources() -> int:
    """Return how many resources the agent's ledger lists as its own."""
    try:
        return len(document.decode(paths.LEDGER.read_bytes(), list[msgspec.Raw], str(paths.LEDGER)))
    except FileNotFoundError:
        return 0


def _has_resources_to_remove() -> bool:
    return file_status.exists(paths.SPEC) and _count_owned_resources() > 0


def _write_absent_spec() -> None:
    spec = decode_stored(paths.SPEC.read_bytes(), str(paths.SPEC))
    # Clear the coordinator address so that the agent receives no other spec during the reset.
    files.write(paths.AGENT_CONFIG, yaml.safe_dump({"coordinator": []}))
    absent = msgspec.structs.replace(spec, stage="absent", generation=spec.generation + 1, paused_until=0.0)
    files.write(paths.SPEC, document.encode(absent), 0o600)


async def _wait_until_clean() -> None:
    for pause in backoff(0.2, 2.0):
        if not _count_owned_resources():
            return
        await asyncio.sleep(pause)
