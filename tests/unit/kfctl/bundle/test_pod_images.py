"""Find the images in Kubernetes objects."""

import pytest
from kfctl.bundle.pod_images import find, use_of
from kubefort.errors import InvalidInput

DIGEST = "sha256:" + "a" * 64
OBJECTS = """
kind: List
items:
  - kind: CronJob
    spec: {jobTemplate: {spec: {template: {spec: {
      initContainers: [{image: "a:1"}],
      containers: [{image: "b:1"}, {image: "a:1"}, {image: auto}, {image: null}, {name: patch}],
      volumes: [{image: {reference: "c:1"}}, {emptyDir: {}}]}}}}}
---
---
kind: Database
spec: {operator: =, image: "not-a-pod:1", podTemplate: {containers: [{image: "d:1"}]}, containers: 3}
---
kind: CustomResourceDefinition
spec: {default: {containers: [{image: "example:1"}]}}
---
base: &base {image: "e:1"}
containers: [{<<: *base}]
"""


def test_every_pod_spec_counts_once() -> None:
    assert [each.reference.name for each in find(OBJECTS)] == ["a", "b", "c", "d", "e"]


@pytest.mark.parametrize(
    ("image", "policy", "reference", "is_always_pulled"),
    [
        ("busybox", "", "docker.io/library/busybox:latest", True),
        ("host:5000/a", "", "host:5000/a:latest", True),
        ("a.io/a:latest", "IfNotPresent", "a.io/a:latest", False),
        ("a.io/a:1", "", "a.io/a:1", False),
        ("a.io/a:1", "Always", "a.io/a:1", True),
        (f"a.io/a@{DIGEST}", "", f"a.io/a@{DIGEST}", False),
        (f"a.io/a:latest@{DIGEST}", "", f"a.io/a@{DIGEST}", True),
    ],
)
def test_defaults_are_those_of_kubernetes(image: str, policy: str, reference: str, is_always_pulled: bool) -> None:
    use = use_of(image, policy)
    assert (str(use.reference), use.is_always_pulled) == (reference, is_always_pulled)


@pytest.mark.parametrize("text", ["containers: [{image: 'a:'}]", "containers: [{image: $IMAGE}]", "a: ["])
def test_invalid_input_is_refused(text: str) -> None:
    with pytest.raises(InvalidInput):
        find(text)
