"""Manage lab hosts from the command line and from make."""

import argparse
import os
import shutil
import sys
from pathlib import Path

from tests.lab import Lab, LabError, bundle, image, machine
from tests.lab.paths import cache
from tests.lab.shell import run


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.lab", description=__doc__)
    parser.add_argument("--lab", default="kubefort", help="the lab's name (default: %(default)s)")
    commands = parser.add_subparsers(dest="command", required=True)
    prepare = commands.add_parser("prepare", help="install packages, start Docker, and build host images and bundles")
    prepare.add_argument("--suite", action="append", default=[])
    prepare.add_argument("--version", action="append", default=[])
    up = commands.add_parser("up", help="create and boot hosts; existing hosts are powered on")
    up.add_argument("--suite", default="trixie")
    up.add_argument("--vm", action="store_true", help="create virtual machines instead of containers")
    up.add_argument("hosts", nargs="*", default=["cp1", "cp2", "cp3", "w1", "w2"])
    commands.add_parser("down", help="remove hosts, disks and network")
    commands.add_parser("clean", help="remove every lab, host image and cached file")
    commands.add_parser("list", help="list the hosts with their address and power state")
    commands.add_parser("ssh", help="open a root shell on a host").add_argument("host")
    power = commands.add_parser("power", help="cut or restore a host's power")
    power.add_argument("host")
    power.add_argument("state", choices=("on", "off"))
    commands.add_parser("logs", help="collect every host's logs").add_argument("directory", type=Path)
    commands.add_parser("bundle", help="build a Kubernetes bundle and print its directory").add_argument("version")
    return parser


def main() -> int:
    options = _parser().parse_args()
    try:
        if options.command in ("prepare", "bundle"):
            machine.prepare()
        _run_command(Lab(options.lab), options)
    except LabError as error:
        print(f"lab: {error}", file=sys.stderr)
        return 1
    return 0


def _run_command(lab: Lab, options: argparse.Namespace) -> None:
    if options.command == "prepare":
        _prepare(options.suite or ["trixie"], options.version)
    elif options.command == "up":
        _up(lab, options.hosts, options.suite, vm=options.vm)
    elif options.command == "down":
        lab.down()
    elif options.command == "clean":
        _clean()
    elif options.command == "list":
        _list(lab)
    elif options.command == "ssh":
        command = lab.host(options.host).login_command(terminal=sys.stdin.isatty())
        os.execvp(command[0], command)
    elif options.command == "power":
        _switch_power(lab, options.host, on=options.state == "on")
    elif options.command == "logs":
        lab.logs(options.directory)
    elif options.command == "bundle":
        print(bundle.ensure(options.version))


def _prepare(suites: list[str], versions: list[str]) -> None:
    for suite in suites:
        print(image.ensure(suite))
    for version in versions:
        print(bundle.ensure(version))


def _up(lab: Lab, names: list[str], suite: str, *, vm: bool) -> None:
    present = {host.name for host in lab.hosts}
    lab.create_all({name: suite for name in names if name not in present}, vm=vm)
    lab.restore_power(wait=True)
    _list(lab)


def _switch_power(lab: Lab, name: str, *, on: bool) -> None:
    if on:
        lab.restore_power(lab.host(name))
    else:
        lab.cut_power(lab.host(name))


def _clean() -> None:
    machine.prepare()
    for state in sorted((cache() / "labs").glob("*/state.json")):
        Lab(state.parent.name).down()
    images = run("docker", "images", "--quiet", "--filter=reference=kubefort-lab/*").split()
    if images:
        run("docker", "rmi", "--force", *images, timeout=300)
    for path in cache().iterdir():
        if path.is_dir():
            shutil.rmtree(path)


def _list(lab: Lab) -> None:
    for host in lab.hosts:
        print(f"{host.name:12} {host.address:15} {host.suite:10} {'on' if host.powered else 'off'}")


if __name__ == "__main__":
    sys.exit(main())
