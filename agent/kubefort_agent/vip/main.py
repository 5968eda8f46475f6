"""The command line of kubefort-vip, which holds the cluster's virtual IP using VRRP.

kubefort.model.network.vip defines its configuration file and its status socket.
"""

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.network import vip, vip_services
from kubefort.system import file_status

from kubefort_agent.vip import client
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.netlink import Kernel
from kubefort_agent.vip.ownership import remove_all
from kubefort_agent.vip.probe import PROBE_DURATION_S, probe
from kubefort_agent.vip.process import Process
from kubefort_agent.vip.realtime import log_error, log_info
from kubefort_agent.vip.services.announcer import left_over
from kubefort_agent.vip.services.rules import NftRunner
lazy from kubefort_agent.vip import metrics

USAGE = """usage: kubefort-vip COMMAND [--config FILE] [--services FILE] [--run-dir DIR] [--state-dir DIR]

Hold the virtual IP of the Kubernetes API and the addresses of Services of type LoadBalancer, using VRRP.

commands:
  run      Take part in the VRRP election until SIGTERM. kubefort-vip.service runs this command.
  cleanup  Remove a virtual IP that a killed process left on the interface.
  probe    Print, as JSON, the VRRP routers on the interface and any host that already uses the virtual IP.
  metrics  Print the metrics of the running process in the Prometheus text format.

options:
  --config FILE    Configuration file, written by the agent (default: /etc/kubefort/vip.json).
  --services FILE  Service addresses, written by the agent (default: /etc/kubefort/vip-services.json).
  --run-dir DIR    Directory for the status socket (default: /run/kubefort-vip).
  --state-dir DIR  Directory for state that survives a reboot (default: /var/lib/kubefort-vip).
"""


_COMMANDS = ("run", "cleanup", "probe", "metrics")
_EXIT_FAILURE = 1
_EXIT_USAGE = 2


class _Paths(NamedTuple):
    """The values of the command-line options."""

    config: Path
    services: Path
    run_dir: Path
    state_dir: Path


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a kubefort-vip command and return its exit code."""
    argv = sys.argv[1:] if arguments is None else arguments
    command = argv[0] if argv else None
    if command in ("-h", "--help"):
        print(USAGE, end="")
        return 0
    paths = _parse_options(argv[1:])
    if command not in _COMMANDS or paths is None:
        print(USAGE, end="", file=sys.stderr)
        return _EXIT_USAGE

    try:
        if command == "cleanup":
            _cleanup(paths)
        elif command == "probe":
            _print_probe(paths)
        elif command == "metrics":
            _print_metrics(paths)
        else:
            Process(paths.config, paths.services, paths.run_dir, paths.state_dir).run()
    except KubefortError as error:
        log_error(str(error))
        return _EXIT_FAILURE
    except OSError as error:
        log_error(f"kubefort-vip failed: {error}")
        return _EXIT_FAILURE
    return 0


def _parse_options(options: Sequence[str]) -> _Paths | None:
    """Parse pairs such as `--config FILE`. Return None if an option is unknown or has no value."""
    paths = {
        "--config": vip.CONFIG_PATH,
        "--services": vip_services.CONFIG_PATH,
        "--run-dir": vip.SOCKET_PATH.parent,
        "--state-dir": Path("/var/lib/kubefort-vip"),
    }
    if len(options) % 2 != 0:
        return None
    for name, value in zip(options[::2], options[1::2], strict=True):
        if name not in paths:
            return None
        paths[name] = Path(value)
    return _Paths(paths["--config"], paths["--services"], paths["--run-dir"], paths["--state-dir"])


def _print_probe(paths: _Paths) -> None:
    result = probe(vip.load(paths.config), PROBE_DURATION_S)
    print(msgspec.json.encode(result).decode())


def _print_metrics(paths: _Paths) -> None:
    request = vip.VipRequest(command="status")
    reply = asyncio.run(client.ask(request, paths.run_dir / vip.SOCKET_PATH.name))
    if reply.status is not None:
        print(metrics.text(reply.status), end="")


def _cleanup(paths: _Paths) -> None:
    """Remove what a killed process left behind, for the API's virtual IP and for Service addresses."""
    try:
        # On any other host, a missing vip.json is an error.
        has_only_services = not file_status.exists(paths.config) and file_status.exists(paths.services)
        if not has_only_services:
            _cleanup_virtual_ip(paths.config)
    finally:
        if file_status.exists(paths.services):
            NftRunner(paths.run_dir).remove(still_announced=left_over())


def _cleanup_virtual_ip(path: Path) -> None:
    """Remove the virtual IP and the connection-draining rules that a killed process left behind, if any."""
    config = vip.load_any(path)
    if isinstance(config, vip.AnycastFile):
        # An announcement over BGP must survive a restart.
        return
    kernel = Kernel()
    link = kernel.link(config.interface)
    if link is not None:
        removed_any = remove_all(kernel, link.index, config)
        if removed_any:
            log_info(f"removed {', '.join(config.addresses)} from {config.interface}")
    ConnectionDrain(kernel, config).clean()
    kernel.close()


if __name__ == "__main__":
    sys.exit(main())
