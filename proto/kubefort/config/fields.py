"""Read the declarations of cluster.yaml's fields, for the template, the JSON Schema and the reference page.

A field's description is the docstring below it. Python does not keep those, so they are read from the source.
"""

import ast
import functools
import inspect
import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
from msgspec.inspect import DictType, StructType, Type, UnionType, VarTupleType


@dataclass(frozen=True)
class Field:
    """A field as cluster.yaml spells it. `description` is one line of Markdown, and `example` is YAML."""

    name: str
    key: str
    description: str
    example: str | None

    @property
    def plain_description(self) -> str:
        """Return the description with only the text of each Markdown link."""
        return re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", self.description)


@functools.cache
def declared(kind: type[msgspec.Struct]) -> tuple[Field, ...]:
    """Return the fields of `kind`: the required ones, then the others, as declared. Each must have a docstring."""
    docstrings: dict[str, str] = {}
    # Base classes come first, so that a subclass can replace a description.
    for base in reversed(kind.__mro__):
        if inspect.get_annotations(base):
            docstrings |= _docstrings(base)
    fields = {field.name: field for field in msgspec.structs.fields(kind)}
    if missing := fields.keys() - docstrings.keys():
        raise TypeError(f"{kind.__name__} has no docstring below {', '.join(sorted(missing))}")

    required: list[Field] = []
    optional: list[Field] = []
    for name, docstring in docstrings.items():
        one_line = " ".join(docstring.split())
        # A docstring has the form "DESCRIPTION" or "DESCRIPTION Example: YAML".
        description, _, example = one_line.partition(" Example: ")
        field = Field(name, fields[name].encode_name, description, example or None)
        if fields[name].required:
            required.append(field)
        else:
            optional.append(field)
    return (*required, *optional)


def _docstrings(kind: type) -> Iterator[tuple[str, str]]:
    """Yield (field name, docstring) for each annotated assignment in a class that a string follows."""
    (definition,) = ast.parse(inspect.getsource(kind)).body
    for pair in itertools.pairwise(ast.iter_child_nodes(definition)):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                yield name, text


@functools.cache
def type_of(kind: type[msgspec.Struct]) -> Type:
    """Return msgspec's description of a document. Making it takes longer than checking a file with it."""
    return msgspec.inspect.type_info(kind)


def objects(kind: Type, path: str = "") -> Iterator[tuple[str, StructType]]:
    """Yield every object in `kind` with its path, such as `hosts[].taints[]`."""
    match kind:
        case StructType(fields=fields):
            yield path, kind
            for field in fields:
                yield from objects(field.type, f"{path}.{field.encode_name}".removeprefix("."))
        case VarTupleType(item_type=item):
            yield from objects(item, f"{path}[]")
        case DictType(value_type=value):
            yield from objects(value, f"{path}.NAME")
        case UnionType(types=types):
            for member in types:
                yield from objects(member, path)
