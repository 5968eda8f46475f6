"""The API's virtual IP moves when that helps, and only then."""

import json
import time

from tests.lab import until
from tests.support.cluster import checks, overload
from tests.support.cluster.background_command import BackgroundCommand
from tests.support.cluster.load import Load
from tests.support.cluster.operator import ADMIN, Operator
from tests.support.cluster.run_modes import active_modes
from tests.support.cluster.vip_monitor import HolderMonitor
from tests.support.netns.address_monitor import MAX_DUAL_HOLDER_S


def _holder(operator: Operator) -> str:
    return str(json.loads(operator.first.run("kfctl", "vip", "status", "--output=json"))["holder"])


def a_planned_move_breaks_nothing(operator: Operator) -> None:
    """No request fails, and watches and an exec session continue."""
    previous_holder = _holder(operator)
    client_host = next(host for host in reversed(operator.control_planes) if host.name != previous_holder)
    kubectl = ("kubectl", f"--kubeconfig={ADMIN}", f"--server=https://{operator.vip}:6443")
    pod, _ = checks.echo_pods(operator)[client_host.name]
    print_ticks = ("exec", pod, "--", "/bin/sh", "-c", "while :; do echo tick; sleep 1; done")
    with (
        BackgroundCommand(client_host, *kubectl, *print_ticks) as session,
        Load(operator, watches=20, name="planned-move") as load,
    ):
        session.wait_for("tick")
        time.sleep(2)
        operator.first.run("kfctl", "vip", "move", timeout=180)
        assert _holder(operator) != previous_holder
        ticks = session.output.count("tick")
        until("the exec session continues", lambda: session.output.count("tick") > ticks + 3, 15)
        load.settle()
        print(load.summary(), load.reasons(), sep="\n")
        assert load.failed == []
        assert load.missed() == 0
        assert load.reconnects == 0


def watches_leave_a_frozen_holder(operator: Operator) -> None:
    for process in ("kube-apiserver", "etcd"):
        _freeze_on_the_holder(operator, process)


def _freeze_on_the_holder(operator: Operator, process: str) -> None:
    """Stop a process on the holder with SIGSTOP, and assert that the address and all watches move to another host."""
    checks.api_servers_ready(operator)
    frozen_holder = checks.one_holder(operator)
    host = next(control_plane for control_plane in operator.control_planes if control_plane.name == frozen_holder)
    with Load(operator, writes=4, reads=2, watches=3, name=f"frozen-{process}") as load:
        until("the watches see writes", lambda: all(load.seen), 30)
        with HolderMonitor(operator) as monitor:
            host.run("pkill", "-STOP", "-x", process)
            try:
                until("another host holds the address", lambda: set(monitor.holders()) - {frozen_holder}, 30)
                writes_before_failover = len(load.created)

                def every_watch_sees_a_new_write() -> bool:
                    new_writes = set(load.created[writes_before_failover:])
                    return all(seen_by_watch & new_writes for seen_by_watch in load.seen)

                # The watches are reset after failover.resetAfterSeconds. Otherwise they would see nothing until the
                # process continues.
                until("every watch sees a new write", every_watch_sees_a_new_write, 20)
                assert load.reconnects >= load.watches
            finally:
                host.run("pkill", "-CONT", "-x", process)
        load.settle()
        assert load.missed() == 0
    assert monitor.longest.get("two holders", 0.0) <= MAX_DUAL_HOLDER_S
    checks.api_servers_ready(operator)


def a_former_holder_leaves_its_stopped_api_server(operator: Operator) -> None:
    """A former holder keeps the address while its connections drain, but gives it up early if its API server stops."""
    host = next(plane for plane in operator.control_planes if active_modes(plane, "kube-apiserver") == ["static-pod"])
    if _holder(operator) != host.name:
        operator.first.run("kfctl", "vip", "move", host.name, timeout=180)

    def has_the_address() -> bool:
        return f" {operator.vip}/" in host.run("ip", "-brief", "address")

    operator.first.run("kfctl", "vip", "move", timeout=180)
    assert has_the_address()
    host.run("pkill", "-STOP", "-x", "kubelet")  # or it would start the API server again at once
    try:
        host.run("pkill", "-TERM", "-x", "kube-apiserver")
        until("the drain ends before its 30 seconds are over", lambda: not has_the_address(), 20)
        assert host.run("kubectl", f"--kubeconfig={ADMIN}", f"--server=https://{operator.vip}:6443", "get", "nodes")
    finally:
        host.run("pkill", "-CONT", "-x", "kubelet")


def stalls_and_overload_break_no_connection(operator: Operator) -> None:
    overload.short_check(operator)
