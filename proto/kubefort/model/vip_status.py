"""Decode the kubefort-vip status in NodeStatus.vip leniently, because hosts can run a different version."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from kubefort.model.vip import VipStatus


def status_of(document: Mapping[str, object]) -> VipStatus | None:
    """Return the status without unknown fields, or None if it is empty or cannot be decoded."""
    known = {name: value for name, value in document.items() if name in VipStatus.__struct_fields__}
    try:
        return msgspec.convert(known, VipStatus)
    except msgspec.ValidationError:
        return None
