"""Run sushy-tools' Redfish emulator with a driver that switches through `bmc-chassis`. Arguments: its directory."""

import subprocess
import sys
from pathlib import Path

from sushy_tools.emulator import main
from sushy_tools.emulator.resources.systems import fakedriver


def _chassis(*arguments: str) -> str:
    return subprocess.check_output([Path(__file__).with_name("bmc-chassis"), sys.argv[1], *arguments], text=True)


def _get_power_state(_driver: object, _system: str) -> str:
    return "On" if _chassis("get", "power").strip() == "power:1" else "Off"


def _set_power_state(_driver: object, _system: str, reset_type: str) -> None:
    if reset_type in ("On", "ForceOn"):
        _chassis("set", "power", "1")
    elif reset_type == "ForceOff":
        _chassis("set", "power", "0")
    else:
        _chassis("set", reset_type, "1")


if __name__ == "__main__":
    fakedriver.FakeDriver.get_power_state = _get_power_state
    fakedriver.FakeDriver.set_power_state = _set_power_state
    config = main.app.config
    main.app.configure(config_file=f"{sys.argv[1]}/sushy.conf")
    main.app.run(config["ADDRESS"], config["PORT"], ssl_context=(f"{sys.argv[1]}/bmc.crt", f"{sys.argv[1]}/bmc.key"))
