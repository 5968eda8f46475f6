"""Usage: python laptop.py linux|darwin modules|commands|main [ARGUMENT]...

Run the installed kfctl as on a laptop. This script imports nothing from the tests, so that it runs next to the wheel.

    modules     Import every module of the wheel, and print the names as JSON.
    commands    Run each command line in the JSON list on standard input, and print the results as JSON.
    main        Run kfctl with the arguments.

With "darwin", Python looks like that of an Apple silicon Mac. That shows whether kfctl reaches something that only
Linux has, but not how macOS behaves.
"""

import errno
import importlib
import json
import os
import pkgutil
import re
import sys
import sysconfig
import traceback
import types
from typing import Any

HOSTNAME = "Ada's MacBook"
LINUX_ONLY = {
    "os": r"O_(PATH|TMPFILE|DIRECT|NOATIME)|.*xattr|sched_[gs]etaffinity|pidfd_open|memfd_create|eventfd.*|pipe2"
    r"|fdatasync|posix_f.*|copy_file_range|splice|getrandom|[gs]etres[ug]id|setns|unshare",
    "select": r"epoll|EPOLL.*",
    "socket": r"AF_(NETLINK|PACKET|VSOCK)|SOCK_(CLOEXEC|NONBLOCK)|SO_(BINDTODEVICE|MARK|PEERCRED)"
    r"|TCP_(KEEPIDLE|USER_TIMEOUT|QUICKACK|CORK)",
    "signal": r"SIGRT.*|SIGPWR|sigtimedwait|sigwaitinfo|pidfd_send_signal",
    "time": r"CLOCK_(BOOTTIME|TAI)",
    "fcntl": r"F_[GS]ETPIPE_SZ|F_.*SEAL.*",  # glossary: allow
}
"""Module → a pattern for the attributes that it lacks on macOS."""


def pretend_to_be_macos() -> None:
    sysconfig.get_config_vars()  # it finds its data by the name of the real platform
    for module_name, pattern in LINUX_ONLY.items():
        module = importlib.import_module(module_name)
        for name in dir(module):
            if re.fullmatch(pattern, name):
                delattr(module, name)
    proxy_settings = types.ModuleType("_scproxy")  # urllib imports it on macOS
    vars(proxy_settings).update(_get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False})
    sys.modules["_scproxy"] = proxy_settings
    vars(sys)["platform"] = "darwin"
    vars(os)["uname"] = lambda: os.uname_result(("Darwin", HOSTNAME, "24.0.0", "", "arm64"))
    vars(sys.modules["socket"])["gethostname"] = lambda: HOSTNAME
    sys.addaudithook(_hide_linux)


def _hide_linux(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/", "/etc/machine-id")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def _stay_offline(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "socket.getaddrinfo" and arguments[0] != "127.0.0.1":
        raise OSError(errno.ENETUNREACH, os.strerror(errno.ENETUNREACH))


def import_everything() -> list[str]:
    names = []
    for package_name in ("kfctl", "kubefort"):
        package = importlib.import_module(package_name)
        names.append(package_name)
        for module in pkgutil.walk_packages(package.__path__, f"{package_name}."):
            importlib.import_module(module.name)
            names.append(module.name)
    return names


def run_command(arguments: list[str]) -> dict[str, object]:
    """Return the exit code and the output. `crash` is the traceback of an unhandled exception, or None."""
    from click.testing import CliRunner
    from kfctl.main import cli

    result = CliRunner().invoke(cli, arguments, input="y\n", prog_name="kfctl")
    crash = None
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        crash = "".join(traceback.format_exception(result.exception))
    return {"code": result.exit_code, "output": result.output, "crash": crash}


def main() -> None:
    system, action, *arguments = sys.argv[1:]
    if system == "darwin":
        pretend_to_be_macos()
    sys.addaudithook(_stay_offline)
    if action == "modules":
        print(json.dumps(import_everything()))
    elif action == "commands":
        vars(importlib.import_module("time"))["sleep"] = lambda _: None  # between the attempts of a download
        print(json.dumps([run_command(line) for line in json.load(sys.stdin)]))
    else:
        sys.argv[1:] = arguments
        importlib.import_module("kfctl.main").main()


if __name__ == "__main__":
    main()
