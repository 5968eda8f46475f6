"""Generate hostile inputs: mutations of valid ones, and documents that have the shape of a type."""

import base64
import copy
import json
import random
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import inspect

TEXTS = (
    *(
        "",
        " ",
        ".",
        "..",
        "a..b",
        "../../etc/cron.d/x",
        "/",
        "/proc/self",
        "a/b",
        "-",
        "--x",
        "*",
        "[",
        "(",
        "%s",
        "{0}",
    ),
    *("not an address", "a\nb", "a\r\nb", "\0", "\x1b[2J", "\x9b31m", "\u202e", "é", "²", "٣", "😀", "A", "a" * 64),
    *("a" * 300, "9" * 5000, "0", "-1", "1e999", "nan", "0%", "101%", "1h", "-1s", "24:00", "25:61-00:00", "* * * * *"),
    *("0.0.0.0", "127.0.0.1", "::", "fe80::1%eth0", "1.2.3", "10.0.0.0/0", "10.0.0.0/32", "10.0.0.1/33", "::/0"),
    *("[::1]:1", "a:b", "a:99999", "http://", "http://[", "https://a:b@c:d/", "v1", "v1.99.0", "v0.0.0", "v1.36.2\n"),
    *("stored:", "sha256:", "true", "null", "all"),
)
INTEGERS = (0, 1, -1, 2, 3, 255, 256, 65536, 2**31 - 1, -(2**31), 2**63 - 1, -(2**63), 2**64, 10**30)
FLOATS = (0.0, 1.0, -1.0, 0.001, 60.0, 1e18, 1e300, -1e300, 5e-324)
TOKENS = (
    *(
        b"\0",
        b"\xff",
        b"\xef\xbb\xbf",
        b"\n",
        b"\t",
        b"---\n",
        b"&a ",
        b"*a",
        b"<<: ",
        b"? ",
        b"- ",
        b": ",
        b"!!binary ",
    ),
    *(
        b"!!int ",
        b"!!bool ",
        b"!!float ",
        b"!!set ",
        b"!!timestamp ",
        b"2026-13-45",
        b"0x",
        b"0o9",
        b"1_",
        b".inf",
        b"=",
        b"%YAML 9.9\n",
    ),
    *(
        b'"',
        b"\\ud800",
        b'"\\Uffffffff"',
        b'"\\U00110000"',
        b"[" * 3000,
        b'{"a":' * 3000,
        b"9" * 5000,
        b"1e999",
        b"null",
    ),
)


class Inputs:
    """A reproducible source of inputs. `valid` maps field names, in snake case, to values that pass validation."""

    def __init__(self, seed: str, valid: Mapping[str, Sequence[Any]] | None = None) -> None:
        self.random = random.Random(seed)
        self.valid = dict(valid or {})
        self.hostility = 0.1
        """The probability with which a field that has valid values gets another one."""

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def mutate_bytes(self, original: bytes) -> bytes:
        """Return a copy in which up to four places are overwritten, inserted, repeated or removed."""
        data, pick = bytearray(original), self.random
        for _ in range(pick.choice((1, 1, 2, 4))):
            at, length = pick.randint(0, len(data)), pick.choice((1, 1, 2, 8, 64))
            match pick.randrange(6):
                case 0 | 1:
                    data[at : at + length] = pick.randbytes(length)
                case 2:
                    data[at:at] = pick.choice(TOKENS)
                case 3:
                    data[at:at] = data[at : at + length]
                case 4:
                    del data[at : at + length]
                case _:
                    del data[at:]
        return bytes(data)

    def anything(self, depth: int = 0) -> Any:
        """Return a JSON value of any type."""
        choices: Sequence[Any] = self.random.choice((TEXTS, TEXTS, INTEGERS, FLOATS, (None, True, False, [], {})))
        if depth < 3 and self.chance(0.2):
            inner = self.anything(depth + 1)
            return [inner] if self.chance(0.5) else {self.random.choice(TEXTS): inner}
        return copy.copy(self.random.choice(choices))

    def mutate_tree(self, value: Any) -> Any:
        """Return a copy of a JSON value in which one value is replaced or removed, or one item is repeated."""
        if not value or not isinstance(value, dict | list) or self.chance(0.05):
            same_type = {str: TEXTS, int: INTEGERS, float: FLOATS}.get(type(value))
            return self.random.choice(same_type) if same_type and self.chance(0.7) else self.anything()
        changed: Any = copy.copy(value)
        key = self.random.choice(list(value)) if isinstance(value, dict) else self.random.randrange(len(value))
        if self.chance(0.05):
            del changed[key]
        elif isinstance(value, list) and self.chance(0.1):
            changed.append(value[key])
        else:
            changed[key] = self.mutate_tree(value[key])
        return changed

    def encode(self, value: Any) -> bytes:
        """Return a value as JSON, sometimes damaged."""
        data = json.dumps(self.mutate_tree(value) if self.chance(0.2) else value, ensure_ascii=False).encode()
        return self.mutate_bytes(data) if self.chance(0.1) else data

    def named(self, name: str, others: Sequence[Any]) -> Any:
        """Return a value for a field: usually a valid one if some are known, otherwise one of `others`."""
        return self.random.choice(others if name not in self.valid or self.chance(self.hostility) else self.valid[name])

    def shaped(self, kind: inspect.Type, name: str = "", depth: int = 0) -> Any:
        """Return JSON data that has the structure of a msgspec type."""
        count = self.random.choice((0, 1, 1, 1, 2, 3))
        match kind:
            case inspect.StructType(fields=fields):
                share = min(0.6, self.random.choice((1, 2, 5)) / max(len(fields), 1))
                chosen = [each for each in fields if each.required or (depth < 8 and self.chance(share))]
                return {each.encode_name: self.shaped(each.type, each.name, depth + 1) for each in chosen}
            case inspect.Metadata(type=inner):
                return self.shaped(inner, name, depth)
            case inspect.UnionType(types=types):
                return self.shaped(self.random.choice(types), name, depth)
            case inspect.CollectionType(item_type=item):
                return [self.shaped(item, name, depth + 1) for _ in range(count)]
            case inspect.TupleType(item_types=items):
                return [self.shaped(item, name, depth + 1) for item in items]
            case inspect.DictType(key_type=key, value_type=item):
                keys = [str(self.shaped(key, f"{name} key")) for _ in range(count)]
                return {each: self.shaped(item, name, depth + 1) for each in keys}
            case inspect.LiteralType(values=values):
                return self.random.choice(values)
            case inspect.BytesType():
                return base64.b64encode(self.named(name, TOKENS)).decode() if name == "content" else ""
        simple = _SIMPLE.get(type(kind))
        if simple is None:
            return self.anything()
        value = self.named(name, simple)
        return value if type(value) is type(simple[0]) else self.random.choice(simple)


_SIMPLE: Mapping[type, Sequence[Any]] = {
    inspect.StrType: TEXTS,
    inspect.IntType: INTEGERS,
    inspect.FloatType: FLOATS,
    inspect.BoolType: (True, False),
    inspect.NoneType: (None,),
}

HOSTS = ("cp-1", "w-1", "w-2")
COMPONENTS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
VALID: Mapping[str, Sequence[Any]] = {
    "address": ("192.0.2.2", "192.0.2.77", "192.0.2.78", "2001:db8::5"),
    "addresses": ("192.0.2.2", "192.0.2.77", "2001:db8::5"),
    "component": COMPONENTS,
    "components": COMPONENTS,
    "components key": COMPONENTS,
    "extra_args key": ("v", "secure-port", "feature-gates", "authentication-config", "listen-metrics-urls"),
    "first": HOSTS,
    "host": HOSTS,
    "hosts": HOSTS,
    "hostname": (*HOSTS, "new-1", "new-2"),
    "kubernetes_version": ("v1.36.2", "v1.29.4"),
    "machine_id": tuple(f"machine-{name}" for name in (*HOSTS, "new-1", "new-2")),
    "name": (*HOSTS, *COMPONENTS, "pki/ca.key", "pki/sa.key", "pki/ca.crt", "apiserver", "admin.conf", "viewer"),
    "protocol": (1,),
    "reason": ("Drift", "HostRevoked"),
    "role": ("worker", "control-plane", "viewer", "operator", "admin"),
    "upload": ("0123456789abcdef", "fedcba9876543210"),
    "version": ("v1.36.2", "v1.36.3", "0.1.0"),
}
