"""A host as resources see it: its files below a root, its edges, and what only the coordinator can supply."""

from __future__ import annotations

import functools
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from kubefort.errors import Unavailable
from kubefort.model.spec import Artifact

from kubefort_agent.host.containerd import Containerd
from kubefort_agent.host.netlink import Routes
from kubefort_agent.host.pki import Pki
from kubefort_agent.host.systemd import Systemd

T = TypeVar("T")


def not_reached(what: str) -> Unavailable:
    return Unavailable(
        f"{what} is needed from the coordinator, and the coordinator is not reached",
        "`journalctl -u kubefort-agent -n 20` says why; it goes on by itself.",
    )


class CoordinatorSource:
    """What comes from the coordinator. All raise Unavailable while nobody answers, as here, where there is none."""

    async def secret(self, name: str) -> bytes:
        """A secret by its name, like pki/ca.crt."""
        raise not_reached(f"the secret {name}")

    async def sign(self, name: str, request: str) -> str:
        """The certificate (PEM) for a request (PEM) for the certificate `name` of this host."""
        raise not_reached(f"the certificate {name}")

    async def artifact(self, artifact: Artifact) -> Path:
        """The artifact's file on this host's disk, whole and checked."""
        raise not_reached(f"the artifact {artifact.name}")

    def forget(self, artifact: Artifact) -> None:
        """The artifact's file is not needed any more: what it held is elsewhere now."""


@dataclass
class Host:
    """`root` stands before every path, so that tests never touch the real system.

    verdicts  by key: the mark under which a costly look last found nothing wrong
    """

    root: Path = Path("/")
    source: CoordinatorSource = field(default_factory=CoordinatorSource)
    systemd: Systemd = field(default_factory=Systemd)
    containerd: Containerd = field(default_factory=Containerd)
    routes: Routes = field(default_factory=Routes)
    pki: Pki = field(default_factory=Pki)
    check_cache: dict[str, object] = field(default_factory=dict)

    def path(self, path: Path | str) -> Path:
        """Where an absolute path of the host lies for us."""
        return _place(self.root, str(path))

    def resolve(self, path: Path) -> Path:
        """Where a file lies for us that may be a link, as kubelet's PEM: the link's target is a path of the host."""
        place = self.path(path)
        return self.path(os.readlink(place)) if place.is_symlink() else place

    async def cached_check(self, key: str, mark: object, look: Callable[[], Awaitable[tuple[T, ...]]]) -> tuple[T, ...]:
        """What a costly look finds wrong. It is spared while `mark`, the signs of a change, is that of a good one."""
        if mark is not None and self.check_cache.get(key) == mark:
            return ()
        wrong = await look()
        if not wrong:
            self.check_cache[key] = mark
        return wrong

    def clear_caches(self) -> None:
        """Forget what edges remember of an earlier look."""
        self.systemd.clear_cache()
        self.containerd.clear_cache()
        self.routes.clear_cache()


@functools.lru_cache(1024)
def _place(root: Path, path: str) -> Path:
    """The same paths are looked at for ever: a Path that is made once also remembers its parts."""
    return root / path.lstrip("/")
