"""Telling a component's process from the one before it."""

import shutil

from kubefort.model.hosts.status import Condition
from kubefort_agent.core.watchers.process_identity import ProcessIdentities
from kubefort_agent.system import Host

from tests.support.agent.processes import process

HEALTHY = (Condition("kubelet", True),)


def test_identity_changes_only_with_the_process(host: Host) -> None:
    identities = ProcessIdentities(host.root)
    directory = process(host.root, 7, "/usr/bin/kubelet", started=10)
    (first,) = identities.add(HEALTHY)
    assert first.process
    assert identities.add(HEALTHY) == (first,)
    assert identities.has_new_process()

    process(host.root, 7, "/usr/bin/kubelet", started=12)
    (second,) = identities.add(HEALTHY)
    assert second.process not in ("", first.process)

    shutil.rmtree(directory)
    assert identities.add(HEALTHY) == HEALTHY
    assert identities.has_new_process(), "it has exited just after its probe"


def test_component_that_never_had_a_known_process_is_not_new(host: Host) -> None:
    identities = ProcessIdentities(host.root)
    assert identities.add(HEALTHY) == HEALTHY
    assert not identities.has_new_process()
