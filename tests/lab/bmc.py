"""BMC emulators that other projects wrote: OpenIPMI's `ipmi_sim`, and sushy-tools' Redfish emulator.

All state is in the emulator's directory, so any process can inspect or stop an emulator.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal
from uuid import UUID

import bcrypt

from tests.lab import machine
from tests.lab.shell import LabError, run, until

Protocol = Literal["ipmi", "redfish"]
CHASSIS = Path(__file__).with_name("bmc-chassis")
_PING = bytes.fromhex("0600ff07" + "00" * 9 + "09" + "2018c88100380e0435")
"""Get Channel Authentication Capabilities, which needs no session."""


@dataclass(frozen=True)
class Emulator:
    """One BMC, which listens on `ip` and `port`. The password has at most 16 characters."""

    directory: Path
    protocol: Protocol
    ip: str
    port: int
    username: str = "admin"
    password: str = "bmc-s3cret-Xq7"

    @property
    def address(self) -> str:
        """The value for `hosts[].bmc.address`."""
        return f"{self.protocol}://{self.ip}:{self.port}"

    @property
    def password_file(self) -> Path:
        return self.directory / "password"

    @property
    def ca_file(self) -> Path:
        """The CA that signed the Redfish certificate, which is valid for `ip`."""
        return self.directory / "ca.crt"

    @property
    def certificate_sha256(self) -> str:
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert((self.directory / "bmc.crt").read_text())).hexdigest()

    @property
    def on(self) -> bool:
        return run(CHASSIS, self.directory, "get", "power").strip() == "power:1"

    def set_power(self, on: bool) -> None:
        """Change the power of an emulator that has no lab host, as the power button does."""
        (self.directory / "power.set").write_text("on" if on else "off")
        (self.directory / "power.set").replace(self.directory / "power")

    def ignore_off(self, ignore: bool = True) -> None:
        """Acknowledge each request to switch off, and stay on."""
        (self.directory / "ignores-off").touch()
        if not ignore:
            (self.directory / "ignores-off").unlink()

    def requests(self, since: float = 0.0) -> list[str]:
        """Return the requests to switch after the Unix time `since`, also ignored ones: "on", "off" or another word."""
        lines = (self.directory / "requests").read_text().splitlines()
        return [what for at, what in map(str.split, lines) if float(at) > since]

    def start(self, uuid: str, prefix: Sequence[str] = ()) -> None:
        """Start or restart the emulator with this system UUID, and wait until it answers. `prefix` wraps the command.

        IPMI sends the UUID in the byte order of SMBIOS, as most BMCs do.
        """
        self.stop()
        self.directory.mkdir(parents=True, exist_ok=True)
        self.password_file.write_text(f"{self.password}\n")
        self.password_file.chmod(0o600)
        (self.directory / "requests").touch()
        if not (self.directory / "power").exists():
            self.set_power(True)
        shutil.rmtree(self.directory / "state", ignore_errors=True)
        (self.directory / "state").mkdir()
        argv = self._ipmi(uuid) if self.protocol == "ipmi" else self._redfish(uuid)
        log = self.directory / "log"
        with log.open("ab") as output:
            process = subprocess.Popen(
                [*prefix, *argv], stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
        (self.directory / "pid").write_text(f"{process.pid} {machine.process_start(process.pid)}")
        until(f"{self.address} answers", lambda: process.poll() is not None or self._answers(), 60)
        if process.poll() is not None:
            raise LabError(f"the emulator for {self.address} exited: {log.read_text()[-2000:]}")

    def stop(self) -> None:
        """Kill the emulator, if it runs. The power does not change."""
        with contextlib.suppress(FileNotFoundError):
            pid, started = (self.directory / "pid").read_text().split()
            if machine.process_start(int(pid)) == started:
                os.kill(int(pid), signal.SIGKILL)
                until(f"{self.address} has stopped", lambda: machine.process_start(int(pid)) != started, 30, 0.01)

    def _answers(self) -> bool:
        with socket.socket(type=socket.SOCK_DGRAM if self.protocol == "ipmi" else socket.SOCK_STREAM) as client:
            client.settimeout(0.5)
            try:
                client.connect((self.ip, self.port))
                return self.protocol != "ipmi" or bool(client.send(_PING) and client.recv(100))
            except OSError:
                return False

    def _ipmi(self, uuid: str) -> list[str]:
        machine.install({"ipmi_sim": "openipmi"})
        guid = UUID(uuid).bytes_le.hex()
        here = self.directory
        (here / "lan.conf").write_text(
            f'name "bmc"\nset_working_mc 0x20\nstartlan 1\naddr {self.ip} {self.port}\npriv_limit admin\n'
            + "".join(f"allowed_auths_{level} md5\n" for level in ("callback", "user", "operator", "admin"))
            + f'guid {guid}\nendlan\nchassis_control "{CHASSIS} {here}"\n'
            + f'user 2 true "{self.username}" "{self.password}" admin 32 md5\n'
        )
        (here / "bmc.emu").write_text(
            "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02\n"
            "sel_enable 0x20 100 0x0a\nmc_enable 0x20\n"
        )
        return ["ipmi_sim", "-n", "-c", f"{here}/lan.conf", "-f", f"{here}/bmc.emu", "-s", f"{here}/state"]

    def _redfish(self, uuid: str) -> list[str]:
        here = self.directory
        if not self.ca_file.exists():
            machine.install({"openssl": "openssl"})
            new = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")
            usage = ("-addext", "keyUsage=critical,keyCertSign")
            run(*new, "-subj", "/CN=bmc-ca", *usage, "-keyout", "ca.key", "-out", "ca.crt", cwd=here)
            leaf = ("-addext", f"subjectAltName=IP:{self.ip}", "-addext", "basicConstraints=CA:FALSE")
            signed = ("-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", "bmc.key", "-out", "bmc.crt")
            run(*new, "-subj", "/CN=bmc", *leaf, *signed, cwd=here)
        digest = bcrypt.hashpw(self.password.encode(), bcrypt.gensalt(4)).decode()
        (here / "users").write_text(f"{self.username}:{digest}\n")
        settings = {
            "ADDRESS": self.ip,
            "PORT": self.port,
            "SUSHY_EMULATOR_AUTH_FILE": f"{here}/users",
            "SUSHY_EMULATOR_STATE_DIR": f"{here}/state",
            "SUSHY_EMULATOR_FAKE_DRIVER": True,
            "SUSHY_EMULATOR_FAKE_SYSTEMS": [{"uuid": uuid, "name": "system", "nics": []}],
        }
        (here / "sushy.conf").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
        return [sys.executable, "-P", str(Path(__file__).with_name("bmc_redfish.py")), str(here)]
