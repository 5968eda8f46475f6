"""Reading and validating pod network manifests."""

from pathlib import Path

import pytest
from kubefort.config.manifests import objects, read
from kubefort.errors import InvalidInput

ONE = "apiVersion: v1\nkind: Namespace\nmetadata: {name: kube-flannel}\n"
LIST = """\
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: a, namespace: x}}
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: b, namespace: x}}
"""


def test_objects_keep_file_order_and_lists_are_expanded() -> None:
    found = objects(f"---\n{ONE}---\n# nothing\n---\n{LIST}", "f")
    assert [each["metadata"]["name"] for each in found] == ["kube-flannel", "a", "b"]


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("", "no Kubernetes objects"),
        ("a: [", "YAML"),
        ("a: &a [*a]", "YAML"),
        ("a: .inf", "YAML"),
        ("{[a]: b}", "YAML"),
        pytest.param("a: " + "[" * 2000 + "]" * 2000, "limit of 200 levels", id="deep"),
        pytest.param("a: &a [1]\n" + "a: &a [*a, *a, *a, *a]\n" * 30, "limit of 1,000,000", id="aliases"),
        ("kind: List\nitems: 1\n", "not a Kubernetes object"),
        ("<html>404</html>", "not a Kubernetes object"),
        ("kind: X\nmetadata: {name: a}\n", "not a Kubernetes object"),
        ("apiVersion: v1\nkind: X\nmetadata: {}\n", "not a Kubernetes object"),
    ],
)
def test_invalid_manifest_is_rejected(tmp_path: Path, content: str, expected: str) -> None:
    (tmp_path / "net.yaml").write_text(content)
    with pytest.raises(InvalidInput, match=expected) as caught:
        read(tmp_path / "net.yaml")
    assert "net.yaml" in caught.value.message
    assert caught.value.hint


def test_missing_file_error_has_the_path(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match=r"none\.yaml: No such file"):
        read(tmp_path / "none.yaml")
