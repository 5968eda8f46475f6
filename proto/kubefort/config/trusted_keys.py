"""Validate trustedKeys in cluster.yaml."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kubefort.config.problem import Problem
from kubefort.errors import InvalidInput
from kubefort.system import signatures

MAX_KEYS = 16


def key_problems(keys: Sequence[str]) -> Iterator[Problem]:
    """Yield a problem for each entry that is not a supported public key."""
    if len(keys) > MAX_KEYS:
        yield Problem("trustedKeys", f"has {len(keys)} keys (expected at most {MAX_KEYS})")
    for index, key in enumerate(keys[:MAX_KEYS]):
        try:
            signatures.public_key(key)
        except InvalidInput as error:
            yield Problem(f"trustedKeys[{index}]", error.message)
