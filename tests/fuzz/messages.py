"""Build requests for every RPC from its protobuf descriptor, so that a new RPC or field is fuzzed too."""

import functools
import math
import time
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError
from kubefort.model.hosts.connectivity import ConnectivityAnswer
from kubefort.model.hosts.log import LogLine, LogQuery
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check, Event, Facts, NodeStatus
from kubefort.model.network.vip import VipStatus
from kubefort.model.reports.health import HostHealth
from kubefort.v1 import control_pb2, fleet_pb2
from kubefort_coordinator.lifecycle.backups.backup_coverage import Receipt
from msgspec import inspect

from tests.fuzz import parsers
from tests.fuzz.inputs import FLOATS, INTEGERS, TEXTS, TOKENS, Inputs
from tests.support.coordinator.kinds import OPERATION_TYPES, PLANNERS

METHODS: list[Any] = [
    method
    for file in (control_pb2.DESCRIPTOR, fleet_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
]
DOCUMENTS: dict[str, Any] = {
    "facts": Facts,
    "status": NodeStatus,
    "event": Event,
    "spec": NodeSpec,
    "checks": tuple[Check, ...],
    "health": HostHealth,
    "connectivity": ConnectivityAnswer,
    "receipt": Receipt,
    "lines": tuple[LogLine, ...],
    "query": LogQuery,
}
"""The type of the JSON document in a field of bytes."""

_type_info = functools.cache(inspect.type_info)


def path(method: Any) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def is_malformed(method: Any, request: bytes) -> bool:
    """Return whether the coordinator rejects a request before it checks access: bad protobuf, or a huge number."""
    try:
        fields = message_factory.GetMessageClass(method.input_type).FromString(request).ListFields()
    except DecodeError:
        return True
    return any(isinstance(value, float) and not abs(value) < 1e10 for _, value in fields)


def requests(method: Any, inputs: Inputs) -> list[bytes]:
    """Return the serialized messages of one call. A few are not valid protobuf."""
    inputs.hostility = inputs.random.choice((0.0, 0.05, 0.3))
    inputs.valid |= {
        "time": (time.time(),),
        "kind": tuple(PLANNERS if method.name == "StartPlan" else OPERATION_TYPES),
        "content": (parsers.cluster_file(inputs),) if method.name == "StartPlan" else TOKENS,
    }
    count = inputs.random.choice((1, 4, 8)) if method.client_streaming else 1
    messages = [_message(method.input_type, inputs, is_first=number == 0) for number in range(count)]
    return [inputs.mutate_bytes(each) if inputs.chance(0.03) else each for each in messages]


def _message(descriptor: Any, inputs: Inputs, *, is_first: bool) -> bytes:
    message = message_factory.GetMessageClass(descriptor)()
    fields = [each for each in descriptor.fields if each.containing_oneof is None and inputs.chance(0.95)]
    for oneof in descriptor.oneofs:  # a session starts with its first alternative, and continues with the others
        usual = oneof.fields[:1] if is_first else oneof.fields[1:]
        fields.append(inputs.random.choice(usual if usual and inputs.chance(0.95) else oneof.fields))
    for field in fields:
        if field.type == FieldDescriptor.TYPE_MESSAGE and field.message_type.GetOptions().map_entry:
            key, value = field.message_type.fields
            for _ in range(inputs.random.choice((0, 0, 1, 3))):
                getattr(message, field.name)[_value(key, message, inputs)] = _value(value, message, inputs)
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            target = getattr(message, field.name)
            (target.add() if _is_repeated(target) else target).MergeFromString(
                _message(field.message_type, inputs, is_first=True)
            )
        elif _is_repeated(target := getattr(message, field.name)):
            target.extend(_value(field, message, inputs) for _ in range(inputs.random.choice((0, 0, 1, 3))))
        else:
            setattr(message, field.name, _value(field, message, inputs))
    return bytes(message.SerializeToString())


def _is_repeated(value: object) -> bool:
    return hasattr(value, "extend")


def _value(field: Any, message: Any, inputs: Inputs) -> Any:
    match field.type:
        case FieldDescriptor.TYPE_BYTES:
            return _document(field.name, message, inputs)
        case FieldDescriptor.TYPE_STRING:
            text = str(inputs.named(field.name, TEXTS))
            return inputs.mutate_bytes(text.encode()).decode(errors="replace") if inputs.chance(0.03) else text
        case FieldDescriptor.TYPE_BOOL:
            return inputs.chance(0.5)
        case FieldDescriptor.TYPE_DOUBLE:
            return inputs.named(field.name, (*FLOATS, math.nan, math.inf, -math.inf))
    limit = 2**31 if field.type in (FieldDescriptor.TYPE_INT32, FieldDescriptor.TYPE_UINT32) else 2**63
    least = 0 if field.type == FieldDescriptor.TYPE_UINT32 else -limit
    value = inputs.named(field.name, [each for each in INTEGERS if least <= each < limit])
    return value if isinstance(value, int) else 1  # a text field has the same name


def _document(name: str, message: Any, inputs: Inputs) -> bytes:
    kind = DOCUMENTS.get(name)
    if name == "arguments" and (chosen := OPERATION_TYPES.get(message.kind) or PLANNERS.get(message.kind)):
        kind = chosen.arguments
    if name == "connectivity" and inputs.chance(0.5):  # otherwise `health` is not read
        return b""
    if kind is None or (name == "spec" and inputs.chance(0.7)):
        return inputs.random.choice((b"", *TOKENS))
    value = inputs.shaped(_type_info(kind))
    if name == "status":
        value["facts"] |= inputs.random.choice(inputs.valid["own facts"])
        value |= {"vip": inputs.shaped(_type_info(VipStatus))} if inputs.chance(0.3) else {}
    return inputs.encode(value)
