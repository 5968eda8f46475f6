"""A kernel module."""

from dataclasses import dataclass
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.model.hosts import reasons

from kubefort_agent.core.resources.base import Resource, ResourceError
from kubefort_agent.core.resources.lines import add_line, has_line
from kubefort_agent.core.resources.undo import Undo
from kubefort_agent.core.resources.undo_files import RemoveLine
from kubefort_agent.system import Host, kernel

PATH = Path("/etc/modules-load.d/kubefort.conf")


@dataclass(frozen=True)
class Module(Resource):
    """A module that is loaded or built in, also after a reboot. Undo leaves it loaded, because it may be in use."""

    name: str
    watched = (PATH,)

    @property
    def key(self) -> str:
        return f"module {self.name}"

    async def diff(self, host: Host) -> tuple[str, ...]:
        lines = []
        if not kernel.has_module(self.name, host.root):
            lines.append(f"kernel module {self.name}: is not loaded")
        if not has_line(host.path(PATH), self.name):
            lines.append(f"{PATH}: + {self.name}")
        return tuple(lines)

    async def apply(self, host: Host) -> None:
        add_line(host, PATH, self.name, first_word=self.name)
        if not kernel.has_module(self.name, host.root):
            error = await kernel.load_module(self.name, host.root)
            if error:
                raise KubefortError(
                    f"cannot load kernel module {self.name}: {error}",
                    f"install the kernel modules (Debian: linux-image-$(uname -r)), then run `modprobe {self.name}`",
                )

    async def undo(self, host: Host) -> tuple[Undo, ...]:
        return (RemoveLine(str(PATH), self.name),)


@dataclass(frozen=True)
class ChosenModule(Module):
    """A module from `kernelModules`. One that does not load is not kept for the next boot."""

    async def apply(self, host: Host) -> None:
        error = None
        if not kernel.has_module(self.name, host.root):
            error = await kernel.load_module(self.name, host.root)
        if not kernel.has_module(self.name, host.root):
            reason = error or "modprobe loaded no module of this name; it is an alias, or /etc/modprobe.d disables it"
            raise ResourceError(reasons.KERNEL_SETTING_FAILED, f"cannot load kernel module {self.name}: {reason}")
        await super().apply(host)
