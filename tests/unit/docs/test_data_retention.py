"""The page on data retention gives a bound for every kind of record that the coordinator stores."""

import re

from kubefort_coordinator.core.state import audit
from kubefort_coordinator.core.state.records import specs
from kubefort_coordinator.core.state.store.migrations import VERSION_KEY
from kubefort_coordinator.lifecycle.replication.etcd_store import HEAD

from tests.support.paths import REPOSITORY

KIND_IN_SOURCE = re.compile(r'(?:\bTable|(?:self|store|records)\.put)\(\s*"([a-z-]+)"')
KINDS_IN_CONSTANTS = {specs.SPEC, specs.SHARED, VERSION_KEY[0], HEAD, audit._BUCKETS}


def stored_kinds() -> set[str]:
    kinds = set(KINDS_IN_CONSTANTS)
    for module in REPOSITORY.glob("coordinator/kubefort_coordinator/**/*.py"):
        kinds.update(KIND_IN_SOURCE.findall(module.read_text()))
    return kinds


def listed_kinds() -> set[str]:
    page = (REPOSITORY / "docs/concepts/data-retention.md").read_text()
    section = page.partition("## The coordinator's records")[2].partition("\n## ")[0]
    kinds: set[str] = set()
    for line in section.splitlines():
        if line.startswith("| "):
            kind_column = line.split("|")[2]
            kinds.update(re.findall(r"`([a-z-]+)`", kind_column))
    return kinds


def test_the_page_lists_exactly_the_kinds_in_the_store() -> None:
    assert listed_kinds() == stored_kinds()
