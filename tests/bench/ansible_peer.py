"""ansible-core and OpenSSH in network namespaces, set up for speed, as the peer of `make bench-fanout`."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.lab.shell import run
from tests.support.ansible import installed
from tests.support.netns.star import Namespace

# sshd requires /run/sshd, which only its service creates.
_SSHD = "mount -t tmpfs none /run && mkdir /run/sshd && exec /usr/sbin/sshd -D -e -f {config}"
_PLAYBOOK = """\
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.copy: {{src: "{source}", dest: "{{{{ root }}}}{path}", mode: "0644"}}
"""


class Ansible:
    """An sshd on each host, and a playbook that copies one file to `path` below each host's root directory."""

    def __init__(self, directory: Path, controller: Namespace, hosts: Sequence[Namespace], path: str) -> None:
        self._directory, self._controller, self._python = directory, controller, installed() / "bin/python"
        self.files = [directory / host.name / path.lstrip("/") for host in hosts]
        for file in self.files:
            file.parent.mkdir(parents=True)
        for key in ("host_key", "key"):
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / key)
        (directory / "sshd_config").write_text(
            f"HostKey {directory}/host_key\nAuthorizedKeysFile {directory}/key.pub\nStrictModes no\nUsePAM no\n"
            f"PidFile none\nSubsystem sftp internal-sftp\nSetEnv HOME={directory}\n"  # no start-up files of the shell
        )
        for host in hosts:
            host.spawn("unshare", "--mount", "sh", "-c", _SSHD.format(config=directory / "sshd_config"))
        (directory / "hosts").write_text(
            "".join(f"{host.name} ansible_host={host.address} root={directory / host.name}\n" for host in hosts)
        )
        (directory / "play.yaml").write_text(_PLAYBOOK.format(source=directory / "content", path=path))
        (directory / "ansible.cfg").write_text(
            f"[defaults]\nforks = 50\ninventory = hosts\nprivate_key_file = {directory}/key\ntimeout = 60\n"
            f"interpreter_python = {os.path.realpath(sys.executable)}\nhost_key_checking = false\n"
            f"home = {directory}/home\nremote_tmp = {directory}/remote\n"
            f"[ssh_connection]\npipelining = true\ncontrol_path_dir = {directory}/cp\n"
            "ssh_args = -F none -o ControlMaster=auto -o ControlPersist=600s -o UserKnownHostsFile=/dev/null\n"
        )

    def change(self, content: str) -> None:
        """Run the playbook. Raises CommandError if it fails on any host. The SSH connections stay open."""
        (self._directory / "content").write_text(content)
        argv = self._controller.command(self._python, "-m", "ansible", "playbook", "play.yaml")
        run(*argv, cwd=self._directory, env={"ANSIBLE_CONFIG": str(self._directory / "ansible.cfg")}, timeout=400)
