"""Every wire and stored document has a schema, and the compatibility check tells safe changes from breaking ones."""

import importlib
import json
import pkgutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pytest
from kubefort_agent.core.reconcile.ledger import LedgerEntry

import schemas
from schema_compat import incompatibilities

PACKAGES = ("kubefort", "kubefort_agent", "kubefort_coordinator", "kfctl")
NOT_DOCUMENTS = {
    "kfctl.bundle.registry",  # defined by the OCI specifications
    "kubefort.model.settings.named_addons",  # derived from the settings, and never stored
    "kubefort.system.signatures",  # defined by Sigstore
    "kubefort_coordinator.lifecycle.addons.releases",  # defined by Helm
    "kubefort_coordinator.core.api.auditing",  # reads one field of any operation's arguments
    # never leave the memory of kubefort-vip
    *(f"kubefort_agent.vip.{name}" for name in ("auth", "codec", "group", "health", "machine", "netlink", "report")),
    *(f"kubefort_agent.vip.{name}" for name in ("sockets", "connections", "flow_messages", "services.election")),
    "kubefort_agent.features.service_addresses.forwarding",  # defined by kube-proxy
    "kubefort.config.charts",  # defined by Helm
    # the output of journalctl and etcdutl
    "kubefort_agent.system.journal",
    "kubefort.system.etcdutl",
}


def product_structs() -> Iterator[type[msgspec.Struct]]:
    for package in PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}."):
            for value in vars(importlib.import_module(module.name)).values():
                if isinstance(value, type) and issubclass(value, msgspec.Struct) and value.__module__ == module.name:
                    yield value


def nested_structs(node: object) -> Iterator[type]:
    """Yield every struct in a tree of msgspec.inspect nodes."""
    if isinstance(node, msgspec.inspect.StructType):
        yield node.cls
    if isinstance(node, msgspec.Struct):
        node = msgspec.structs.astuple(node)
    for child in node if isinstance(node, tuple) else ():
        yield from nested_structs(child)


def test_every_document_has_a_schema() -> None:
    listed = set(nested_structs(msgspec.inspect.multi_type_info(schemas.DOCUMENTS.values())))
    covered = {base for kind in listed for base in kind.__mro__}
    documents = {kind for kind in product_structs() if kind.__module__ not in NOT_DOCUMENTS}
    assert documents - covered == set(), "add these to DOCUMENTS in packaging/schemas.py"
    # The ledger's file has a subclass of LedgerEntry that is built at run time, so no module defines it.
    declared = {LedgerEntry if issubclass(kind, LedgerEntry) else kind for kind in listed}
    assert declared <= documents


def struct(*fields: Any, name: str = "Thing", **options: Any) -> Any:
    return msgspec.defstruct(name, fields, **options)


def changes(old: Any, new: Any) -> list[tuple[str, str]]:
    found = incompatibilities({"d": schemas.schema_of(old)}, {"d": schemas.schema_of(new)})
    return [(each.path, each.reason) for each in found]


def tuple_of(item: Any) -> Any:
    return tuple[item, ...]


A, B = struct(("a", int), name="A", tag=True), struct(("b", int), name="B", tag=True)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (struct(("a", int)), struct(("a", int), ("b", str, ""))),
        (struct(("a", int)), struct(("a", int, 0))),
        (struct(("a", int)), struct(("a", int), name="Renamed")),
        (int, float),
        (int, int | None),
        (int, object),
        (Literal["a"], Literal["a", "b"]),
        (Literal["a", "b"], str),
        (tuple[int, int], tuple[int, ...]),
        (Annotated[int, msgspec.Meta(ge=5)], Annotated[int, msgspec.Meta(ge=1)]),
        (A, B | A),
    ],
)
def test_compatible_change_passes(old: Any, new: Any) -> None:
    assert changes(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "path", "reason"),
    [
        (struct(("a", int), ("b", int, 0)), struct(("a", int)), "d.b", "FieldRemoved"),
        (struct(("a", int, 0)), struct(("renamed", int, 0)), "d.a", "FieldRemoved"),
        (struct(("a", int)), struct(("a", int), ("b", int)), "d.b", "FieldRequired"),
        (struct(("a", int, 0)), struct(("a", int)), "d.a", "FieldRequired"),
        (struct(("a", int, 0)), struct(("a", int, 1)), "d.a", "DefaultChanged"),
        (struct(("a", int)), struct(("a", int), forbid_unknown_fields=True), "d.*", "TypeNarrowed"),
        (float, int, "d", "TypeNarrowed"),
        (object, str, "d", "TypeNarrowed"),
        (str | None, str, "d", "TypeNarrowed"),
        (str, Literal["a"], "d", "TypeNarrowed"),
        (int, Annotated[int, msgspec.Meta(le=5)], "d", "TypeNarrowed"),
        (Annotated[int, msgspec.Meta(ge=1)], Annotated[int, msgspec.Meta(ge=5)], "d", "TypeNarrowed"),
        (tuple[str, int], tuple[str, str], "d[1]", "TypeNarrowed"),
        (dict[str, str], dict[str, int], "d.*", "TypeNarrowed"),
        (Literal["a", "b"], Literal["a"], "d", "ValueRemoved"),
        (A | B, A, "d", "ValueRemoved"),
        (
            tuple_of(struct(("description", str))),
            tuple_of(struct(("description", int))),
            "d[].description",
            "TypeNarrowed",
        ),
    ],
)
def test_incompatible_change_is_found(old: Any, new: Any, path: str, reason: str) -> None:
    assert changes(old, new) == [(path, reason)]


def test_removing_a_document_is_incompatible_and_adding_one_is_not() -> None:
    (found,) = incompatibilities({"old": {}}, {"new": {}})
    assert (found.path, found.reason) == ("old", "DocumentRemoved")


def test_docstrings_do_not_affect_the_schema() -> None:
    one, other = (struct(("a", int), namespace={"__doc__": text}) for text in ("One.", "Other."))
    assert schemas.schema_of(one) == schemas.schema_of(other)


def test_a_removed_field_passes_only_with_its_migration() -> None:
    old = {"store/host": schemas.schema_of(struct(("a", int, 0), ("b", int, 0)))}
    new = {"store/host": schemas.schema_of(struct(("a", int, 0)))}
    assert schemas.unmigrated(old, new, converted=()) == ["store/host.b: FieldRemoved"]
    assert schemas.unmigrated(old, new, converted=("store/host.a",)) == ["store/host.b: FieldRemoved"]
    assert schemas.unmigrated(old, new, converted=("store/host.b",)) == []


@pytest.mark.parametrize(
    ("name", "new", "path"),
    [
        ("wire/node-spec", struct(("a", Literal["x"], "x"), ("b", int, 0)), "wire/node-spec.b"),
        ("files/agent-ledger", struct(("a", Literal["x", "y"], "x")), "files/agent-ledger.a"),
    ],
)
def test_what_the_last_agent_cannot_read_must_be_withheld(name: str, new: Any, path: str) -> None:
    old = {name: schemas.schema_of(struct(("a", Literal["x"], "x")))}
    assert schemas.unknown_to_agent(old, {name: schemas.schema_of(new)}, withheld=()) == [f"{path}: is new"]
    assert schemas.unknown_to_agent(old, {name: schemas.schema_of(new)}, withheld=(path,)) == []


def test_the_baseline_comes_from_a_commit_and_never_from_the_working_tree(tmp_path: Path) -> None:
    directory, proto = tmp_path / "proto/schemas", tmp_path / "proto"
    old = {"wire/a": schemas.schema_of(float)}
    schemas.generate(directory, old)
    (proto / "a.proto").write_text('syntax = "proto3"; message Hello { int64 term = 1; }')
    git = ["git", "-C", str(tmp_path), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message=Release"]):
        subprocess.run([*git, *command], check=True)

    (proto / "a.proto").write_text('syntax = "proto3"; message Hello {}')
    schemas.generate(directory, {"wire/a": schemas.schema_of(int)})
    schemas.write_baseline(directory, tmp_path, "HEAD")
    assert json.loads((directory / schemas.BASELINE).read_text()) == old
    (change,) = schemas.proto_changes(directory, proto)
    assert "term" in change
