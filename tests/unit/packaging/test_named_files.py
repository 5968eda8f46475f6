"""What a message or a step names is in the package, and every pinned download says where it was confirmed."""

import ast
import re
from collections.abc import Iterator

import pytest
import yaml
from click.testing import CliRunner
from kfctl.main import cli
from kubefort.kubeadm.names import BALANCER_IMAGES
from kubefort.model import versions
from kubefort.model.network import policies
from kubefort.model.settings.named_addons import KNOWN

import build

SOURCES = ("agent/kubefort_agent", "coordinator/kfctl", "coordinator/kubefort_coordinator", "proto/kubefort")
CONTENTS = yaml.safe_load((build.HERE / "nfpm.yaml").read_text())["contents"]
# Minimal images do not install /usr/share/doc.
INSTALLED = {entry["dst"] for entry in CONTENTS if not entry["dst"].startswith("/usr/share/doc/")}
SHARED_FILE = r"/usr/share/(?:doc/)?kubefort[\w./-]*\w"
PAGE = r"(?<![\w./:-])(?:docs/[\w./-]*\w|[\w./-]+\.md\b)"


def missing_files(text: str) -> set[str]:
    return set(re.findall(f"{SHARED_FILE}|{PAGE}", text)) - INSTALLED


def strings_of_the_product() -> Iterator[str]:
    """Yield the strings in the code, except for docstrings. Only those that may name a file are sure to be included."""
    for directory in SOURCES:
        for path in (build.TOP / directory).rglob("*.py"):
            source = path.read_text()
            if not re.search(r"docs/|\.md|/usr/share", source):
                continue
            nodes = list(ast.walk(ast.parse(source)))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            for node in nodes:
                if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                    yield node.value


def test_files_that_are_not_installed_are_found() -> None:
    text = "docs/a.md, b.md#c, /usr/share/doc/kubefort/copyright, /usr/share/kubefort/agent.yaml. https://a.io/docs/b"
    assert missing_files(text) == {"docs/a.md", "b.md", "/usr/share/doc/kubefort/copyright"}


def test_messages_name_only_installed_files() -> None:
    assert missing_files("\n".join(strings_of_the_product())) == set()


def test_help_and_the_example_settings_name_only_installed_files() -> None:
    assert missing_files((build.TOP / "tests/unit/packaging/help.golden.txt").read_text()) == set()
    defaults = CliRunner().invoke(cli, ["config", "print-defaults"]).output
    assert "certificateAuthorities" in defaults
    assert missing_files(defaults) == set()


def test_steps_name_only_installed_files() -> None:
    pages = [build.TOP / "README.md", *build.TOP.glob("docs/**/*.md")]
    named = {name for page in pages for name in re.findall(SHARED_FILE, page.read_text())}
    assert named - INSTALLED == set()
    examples = {f"/usr/share/kubefort/examples/{path.name}" for path in build.TOP.glob("docs/examples/*.yaml")}
    assert examples - INSTALLED == set()


@pytest.fixture
def pins() -> set[tuple[str, str]]:
    """The name and version of everything that Kubefort downloads in a version of its own choice."""
    pinned = {("etcd", f"3.{minor}.{patch}") for minor, patch in versions.ETCD_PATCHES.items()}
    for minor in range(versions.OLDEST, versions.NEWEST + 1):
        rules = versions.rules(versions.parse(f"v1.{minor}.99"))
        pinned |= {("containerd", rules.containerd), ("runc", rules.runc)}
        pinned |= {("cni-plugins", rules.cni_plugins), ("helm", rules.helm)}
    images = [*BALANCER_IMAGES.values(), policies.IMAGE]
    for addon in KNOWN.values():
        pinned.add((addon.name, addon.version))
        images += addon.images
    for image in images:
        name, _, tag = image.rpartition("/")[2].partition(":")
        pinned.add((name, tag))
    return pinned


def test_every_pin_says_where_it_was_confirmed(pins: set[tuple[str, str]]) -> None:
    page = (build.TOP / "docs/reference/package.md").read_text()
    assert set(re.findall(r"^\| (\S+) \| (v?\d\S+) \| \S.+ \|$", page, re.MULTILINE)) == pins
