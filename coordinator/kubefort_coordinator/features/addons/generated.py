"""Find the values that an installation replaces although they were not changed, such as a random password."""

from __future__ import annotations

import base64
import contextlib
import zlib
from collections.abc import Sequence

from kubefort.model.document import Object

from kubefort_coordinator.core.clients.kubernetes.client import KubernetesClient

_MAX_CHART_BYTES = 32 << 20


def is_secret(found: Object) -> bool:
    return (found["apiVersion"], found["kind"]) == ("v1", "Secret")


async def replaced_keys(api: KubernetesClient, wanted: Object, namespace: str) -> list[str]:
    """Return the keys of an existing Secret to which `wanted` gives another value."""
    live = await api.get("Secret", wanted["metadata"]["name"], wanted["metadata"].get("namespace") or namespace)
    data, texts = (each if isinstance(each := wanted.get(key), dict) else {} for key in ("data", "stringData"))
    new = {key: "".join(str(value).split()) for key, value in data.items()}
    new |= {key: base64.b64encode(str(value).encode()).decode() for key, value in texts.items()}
    return sorted(key for key, value in ((live or {}).get("data") or {}).items() if new.get(key, value) != value)


def unstable(first: Sequence[Object], second: Sequence[Object]) -> list[Object]:
    """Return the objects of `first` that the same chart and values have rendered differently the second time."""
    return [each for each in first if each not in second]


def may_look_up(chart: bytes) -> bool:
    """Return whether a chart archive may read values from the cluster, which `helm template` cannot do."""
    with contextlib.suppress(zlib.error):
        content = zlib.decompressobj(wbits=31).decompress(chart, _MAX_CHART_BYTES)
        return b"lookup" in content or b".tgz\0" in content  # a packed subchart is not searched
    return True
