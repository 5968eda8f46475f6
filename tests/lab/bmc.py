"""BMC emulators that other projects wrote: OpenIPMI's `ipmi_sim`, and sushy-tools' Redfish emulator.

All state is in the emulator's directory, so any process can inspect or stop an emulator.
"""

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

    def set_power(self, *, on: bool) -> None:
        """Change the power of an emulator that has no lab host, as the power button does."""
        (self.directory / "power.set").write_text("on" if on else "off")
        (self.directory / "power.set").replace(self.directory / "power")

    def ignore_off(self, *, ignore: bool = True) -> None:
        """Acknowledge each request to switch off, and stay on. With `ignore=False`, obey again."""
        marker = self.directory / "ignores-off"
        if ignore:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)

    def requests(self, since: float = 0.0) -> list[str]:
        """Return the requests to switch after the Unix time `since`, also ignored ones: "on", "off" or another word."""
        lines = (self.directory / "requests").read_text().splitlines()
        return [request for received_at, request in map(str.split, lines) if float(received_at) > since]

    def start(self, uuid: str, prefix: Sequence[str] = ()) -> None:
        """Start or restart the emulator with this system UUID, and wait until it answers. `prefix` wraps the command.

        IPMI sends the UUID in the byte order of SMBIOS, as most BMCs do.
        """
        self.stop()
        self._prepare_directory()
        argv = self._configure_ipmi(uuid) if self.protocol == "ipmi" else self._configure_redfish(uuid)
        log = self.directory / "log"
        with log.open("ab") as output:
            process = subprocess.Popen(
                [*prefix, *argv], stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )
        (self.directory / "pid").write_text(f"{process.pid} {machine.process_start(process.pid)}")
        until(f"{self.address} answers", lambda: process.poll() is not None or self._answers(), timeout=60)
        if process.poll() is not None:
            raise LabError(f"the emulator for {self.address} exited: {log.read_text()[-2000:]}")

    def _prepare_directory(self) -> None:
        """Create the emulator's files. The power and the recorded requests outlast a restart; its state does not."""
        self.directory.mkdir(parents=True, exist_ok=True)
        self.password_file.write_text(f"{self.password}\n")
        self.password_file.chmod(0o600)
        (self.directory / "requests").touch()
        if not (self.directory / "power").exists():
            self.set_power(on=True)
        shutil.rmtree(self.directory / "state", ignore_errors=True)
        (self.directory / "state").mkdir()

    def stop(self) -> None:
        """Kill the emulator, if it runs. The power does not change."""
        with contextlib.suppress(FileNotFoundError):
            pid, start_time = (self.directory / "pid").read_text().split()

            def is_running() -> bool:
                return machine.process_start(int(pid)) == start_time

            if is_running():
                os.kill(int(pid), signal.SIGKILL)
                until(f"{self.address} has stopped", lambda: not is_running(), timeout=30, interval=0.01)

    def _answers(self) -> bool:
        """Return whether the emulator replies to an IPMI request over UDP, or accepts a TCP connection for Redfish."""
        is_ipmi = self.protocol == "ipmi"
        with socket.socket(type=socket.SOCK_DGRAM if is_ipmi else socket.SOCK_STREAM) as client:
            client.settimeout(0.5)
            try:
                client.connect((self.ip, self.port))
                if not is_ipmi:
                    return True
                client.send(_PING)
                return bool(client.recv(100))
            except OSError:
                return False

    def _configure_ipmi(self, uuid: str) -> list[str]:
        """Write the files of ipmi_sim (see ipmi_lan(5) and ipmi_sim_cmd(5)), and return the command that starts it."""
        machine.install({"ipmi_sim": "openipmi"})
        lan_settings = [
            'name "bmc"',
            "set_working_mc 0x20",
            "startlan 1",
            f"addr {self.ip} {self.port}",
            "priv_limit admin",
            "allowed_auths_callback md5",
            "allowed_auths_user md5",
            "allowed_auths_operator md5",
            "allowed_auths_admin md5",
            f"guid {UUID(uuid).bytes_le.hex()}",
            "endlan",
            f'chassis_control "{CHASSIS} {self.directory}"',
            f'user 2 true "{self.username}" "{self.password}" admin 32 md5',
        ]
        commands = [
            "mc_setbmc 0x20",
            "mc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02",
            "sel_enable 0x20 100 0x0a",
            "mc_enable 0x20",
        ]
        lan_file = self.directory / "lan.conf"
        command_file = self.directory / "bmc.emu"
        lan_file.write_text("\n".join(lan_settings) + "\n")
        command_file.write_text("\n".join(commands) + "\n")
        return ["ipmi_sim", "-n", "-c", str(lan_file), "-f", str(command_file), "-s", str(self.directory / "state")]

    def _configure_redfish(self, uuid: str) -> list[str]:
        """Write the files of the Redfish emulator, and return the command that starts it."""
        directory = self.directory
        if not self.ca_file.exists():
            self._create_certificates()
        password_hash = bcrypt.hashpw(self.password.encode(), bcrypt.gensalt(4)).decode()
        (directory / "users").write_text(f"{self.username}:{password_hash}\n")
        settings = {
            "ADDRESS": self.ip,
            "PORT": self.port,
            "SUSHY_EMULATOR_AUTH_FILE": f"{directory}/users",
            "SUSHY_EMULATOR_STATE_DIR": f"{directory}/state",
            "SUSHY_EMULATOR_FAKE_DRIVER": True,
            "SUSHY_EMULATOR_FAKE_SYSTEMS": [{"uuid": uuid, "name": "system", "nics": []}],
        }
        (directory / "sushy.conf").write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))
        return [sys.executable, "-P", str(Path(__file__).with_name("bmc_redfish.py")), str(directory)]

    def _create_certificates(self) -> None:
        """Create a CA (ca.crt), and a server certificate for `ip` (bmc.crt) that it has signed."""
        machine.install({"openssl": "openssl"})
        create = ("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc")

        ca_extensions = ("-addext", "keyUsage=critical,keyCertSign")
        ca_files = ("-keyout", "ca.key", "-out", "ca.crt")
        run(*create, "-subj", "/CN=bmc-ca", *ca_extensions, *ca_files, cwd=self.directory)

        server_extensions = ("-addext", f"subjectAltName=IP:{self.ip}", "-addext", "basicConstraints=CA:FALSE")
        server_files = ("-CA", "ca.crt", "-CAkey", "ca.key", "-keyout", "bmc.key", "-out", "bmc.crt")
        run(*create, "-subj", "/CN=bmc", *server_extensions, *server_files, cwd=self.directory)
