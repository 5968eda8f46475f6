"""The lived-in journey runs docs/tasks/first-application.md itself. Nothing on the page may escape it."""

import re

from kubefort.pki.identity import SERVER_NAME

from tests.lab import applications, artifacts
from tests.support.cluster.first_application import EXAMPLES, IMAGES, NEEDS_ADDONS, PAGE, Step, steps

MANIFESTS = {path.name: path.read_text() for path in EXAMPLES.glob("*.yaml")}


def test_the_journey_runs_every_command_but_the_check_of_the_add_ons() -> None:
    page = PAGE.read_text()
    assert set(re.findall(r"```(\w+)", page)) == {"shell", "text", "yaml"}
    assert all(line in page for line in NEEDS_ADDONS.splitlines())
    assert len(steps()) == page.count("```shell") - 1
    assert sum(bool(step.output) for step in steps()) == page.count("```text")


def test_the_page_links_and_applies_every_manifest() -> None:
    applied = re.findall(r"kubectl apply -f (\S+)", "".join(step.script for step in steps()))
    linked = re.findall(r"\]\(\.\./examples/(.+?)\)", PAGE.read_text())
    assert sorted(applied) == sorted(linked) == sorted(MANIFESTS)


def test_the_lab_replaces_every_image() -> None:
    assert set(re.findall(r"image: (\S+)", "".join(MANIFESTS.values()))) == set(IMAGES.values())
    assert set(IMAGES) <= set(applications.APPLICATIONS)
    assert artifacts.pinned(f"traefik-{IMAGES['traefik'].rpartition(':v')[2]}-")


def test_prometheus_expects_the_name_in_the_certificate_of_the_coordinators() -> None:
    assert f"server_name: {SERVER_NAME}\n" in MANIFESTS["prometheus.yaml"]


def test_output_that_differs_from_the_page_is_found() -> None:
    step = Step("", {}, "data   Bound   ...\netcd => 3 ...\n")
    assert step.missing("data Bound volume\netcd => 3 @[1]\n") == []
    assert step.missing("data Bound volume\netcd => 2 @[1]\n") == ["etcd => 3 ..."]
