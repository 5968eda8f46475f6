"""Find the patch release that a minor version, such as v1.36, stands for."""

import queue
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from kubefort.errors import InvalidInput, KubefortError, Unavailable
from kubefort.kubeadm.upgrades import newest_patch
from kubefort.model.releases import stable_file
from kubefort.model.versions import PATCHES, minor_only, parse

from kfctl.cli.source_options import Sources
lazy from kfctl.bundle.download import opened

TIMEOUT_S = 5.0
"""The time for a whole lookup, including DNS and redirects."""


@dataclass
class Patches:
    """Looks up patch releases on the download site of `sources`. If `sources` is None, it never uses the network.

    After one lookup that gets no response, it does not try again. Lookups block for up to TIMEOUT_S.
    """

    sources: Sources | None
    note: Callable[[str], None]
    _unreachable_reason: str | None = None

    def resolve(self, wanted: str, at_hand: Iterable[str] = ()) -> str:
        """Return the full version for `wanted`, such as v1.36.7 for 1.36.7, 1.36 or v1.36. Raises InvalidInput.

        A minor version means its newest published patch. Offline, it means the newest of `at_hand`, which are the
        versions of bundles, or else the newest that this build knows. It is never older than one of `at_hand`.
        """
        minor = minor_only(wanted)
        if minor is None:
            return str(parse(wanted))
        newest_at_hand = newest_patch(wanted, at_hand)
        failure_prefix = ""
        try:
            if published := self.published(minor):
                candidates = [published, newest_at_hand] if newest_at_hand else [published]
                version = newest_patch(wanted, candidates) or published
                self.note(f"the newest patch release of v1.{minor} is {version}")
                return version
        except KubefortError as error:
            failure_prefix = f"cannot look up the newest patch release of v1.{minor} ({error.message}); "

        if newest_at_hand:
            self.note(f"{failure_prefix}using {newest_at_hand}, the newest of v1.{minor} that is at hand")
            return newest_at_hand
        if minor not in PATCHES:
            raise InvalidInput(
                f"{failure_prefix}no release of Kubernetes v1.{minor} is known",
                f"use a full version, such as v1.{minor}.0",
            )
        version = f"v1.{minor}.{PATCHES[minor]}"
        self.note(f"{failure_prefix}using {version}, the newest of v1.{minor} that kfctl knows")
        return version

    def published(self, minor: int) -> str | None:
        """Return the newest patch on the download site, or None without `sources`. Raises KubefortError."""
        if self.sources is None:
            return None
        if self._unreachable_reason:
            raise Unavailable(self._unreachable_reason)
        url = stable_file.url_of(self.sources.binaries, minor)
        try:
            content = _read(url)
        except Unavailable as error:
            self._unreachable_reason = error.message
            raise
        return stable_file.parse(content, minor, url)


def _read(url: str) -> bytes:
    """Return the start of a file. A socket's timeout does not limit DNS or a slow sender, so a thread reads it."""
    results: queue.SimpleQueue[bytes | KubefortError] = queue.SimpleQueue()

    def read() -> None:
        try:
            with opened(url, timeout=TIMEOUT_S) as response:
                body = response.read(stable_file.MAX_BYTES)
                # `length` counts the bytes still to come. A cut "v1.36.12" would pass for v1.36.1.
                is_cut_short = len(body) < stable_file.MAX_BYTES and response.length
            if is_cut_short:
                results.put(Unavailable(f"cannot fetch {url}: the response is incomplete"))
            else:
                results.put(body)
        except KubefortError as error:
            results.put(error)

    threading.Thread(target=read, daemon=True).start()
    try:
        result = results.get(timeout=TIMEOUT_S)
    except queue.Empty:
        raise Unavailable(f"cannot fetch {url}: no response within {TIMEOUT_S:.0f} s") from None
    if isinstance(result, KubefortError):
        raise result
    return result
