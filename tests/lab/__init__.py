"""The lab: systemd hosts on one machine, with realistic power, network and disk faults.
The lab is independent of the product. This example shows its interface:

    with Lab("mine") as lab:                     # without `with`, the lab stays up and is found by its name
        a, b = lab.create_all({"a": "trixie", "b": "bookworm"})
        c = lab.create("c", "forky", vm=True)    # a virtual machine: its own kernel, the same interface
        a.run("systemctl", "start", "docker"); a.put(Path("x.deb"), "/root/x.deb"); a.read("/etc/os-release")
        lab.cut_power(); lab.restore_power(wait=True)
        lab.partition([a], [b]); lab.heal(); a.pull_cable(); a.plug_cable()
        lab.logs(Path("logs"))
"""

from tests.lab.host import Host, HostOff
from tests.lab.lab import Lab, each
from tests.lab.shell import CommandError, LabError, say, step, until

__all__ = ["CommandError", "Host", "HostOff", "Lab", "LabError", "each", "say", "step", "until"]
