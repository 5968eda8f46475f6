"""The command line of kubefort-vip, which holds the cluster's virtual IP using VRRP.

kubefort.model.network.vip defines its configuration file and its status socket.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
from kubefort.errors import KubefortError
from kubefort.model.network import vip, vip_services

from kubefort_agent.vip import client, metrics
from kubefort_agent.vip.drain import ConnectionDrain
from kubefort_agent.vip.netlink import Kernel
from kubefort_agent.vip.ownership import remove_all
from kubefort_agent.vip.probe import PROBE_DURATION_S, probe
from kubefort_agent.vip.process import Process
from kubefort_agent.vip.realtime import log
from kubefort_agent.vip.services.announcer import left_over
from kubefort_agent.vip.services.rules import NftRunner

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


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a kubefort-vip command and return its exit code."""
    argv = list(sys.argv[1:] if arguments is None else arguments)
    paths = {
        "--config": vip.CONFIG_PATH,
        "--services": vip_services.CONFIG_PATH,
        "--run-dir": vip.SOCKET_PATH.parent,
        "--state-dir": Path("/var/lib/kubefort-vip"),
    }
    command = argv[0] if argv else ""
    options = argv[1:]
    names = options[::2]
    values = options[1::2]
    if (
        command not in ("run", "cleanup", "probe", "metrics")
        or len(names) != len(values)
        or not set(names) <= set(paths)
    ):
        wants_help = command in ("-h", "--help")
        print(USAGE, end="", file=sys.stdout if wants_help else sys.stderr)
        return 0 if wants_help else 2
    paths.update(zip(names, map(Path, values), strict=True))
    try:
        if command == "cleanup":
            try:
                if paths["--config"].exists() or not paths["--services"].exists():
                    cleanup(paths["--config"])
            finally:
                if paths["--services"].exists():
                    NftRunner(paths["--run-dir"]).remove(left_over())
        elif command == "probe":
            print(msgspec.json.encode(probe(vip.load(paths["--config"]), PROBE_DURATION_S)).decode())
        elif command == "metrics":
            request = vip.VipRequest(command="status")
            reply = asyncio.run(client.ask(request, paths["--run-dir"] / vip.SOCKET_PATH.name))
            print(metrics.text(reply.status) if reply.status else "", end="")
        else:
            Process(paths["--config"], paths["--services"], paths["--run-dir"], paths["--state-dir"]).run()
    except KubefortError as error:
        log(3, str(error))
        return 1
    except OSError as error:
        log(3, f"kubefort-vip failed: {error}")
        return 1
    return 0


def cleanup(path: Path) -> None:
    """Remove the virtual IP and the connection-draining rules that a killed process left behind, if any."""
    if isinstance(config := vip.load_any(path), vip.AnycastFile):
        return  # Its announcement must survive a restart.
    kernel = Kernel()
    link = kernel.link(config.interface)
    if link is not None and remove_all(kernel, link.index, config):
        log(6, f"removed {', '.join(config.addresses)} from {config.interface}")
    ConnectionDrain(kernel, config).clean()
    kernel.close()


if __name__ == "__main__":
    sys.exit(main())
