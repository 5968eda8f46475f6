"""The steps of a sequence. Each is one line, so that a sequence can be read, and pasted into a test.

kfctl ARGUMENT...         run the command, without waiting for its operation; NEWEST stands for the newest snapshot
on HOST kfctl ARGUMENT... the same on this host, instead of the leader's
apply JSON                apply a cluster.yaml with these settings
join NAME ROLE            join a new host
rejoin HOST               join a host again that the restored coordinator does not know
die HOST                  cut its power; `return HOST` powers it on
lose HOST                 cut its power for good, unless it has the only copy of the coordinator's state
isolate HOST,...          cut these hosts off from all others; `heal` repairs the network
break COMPONENT HOST      the component exits until a person repairs it
break-new COMPONENT HOST  the same, but only at the versions that the host has not installed; see can_repair
break-flags COMPONENT HOST
                          the component exits for as long as it has one of its present extra flags
repair COMPONENT HOST     repair it by hand
corrupt HOST              destroy its etcd data
block-drain               give the application a budget that allows no disruption; `unblock-drain` deletes it
crash-leader              kill the leading coordinator, and start it again
days N                    let this many days pass
phases N                  let operations finish this many phases
settle                    let time pass until nothing more happens
"""

import json
import shlex

import grpc.aio
from kubefort_coordinator.lifecycle.backups import snapshots

from tests.explore.etcd import minor
from tests.explore.host import ETCD, Host
from tests.explore.objects import budget
from tests.explore.process import HostProcess, has_copy
from tests.explore.simulation import Simulation

BUDGET = budget("web")


def take(simulation: Simulation, line: str) -> bool:
    """Take one step, and check the promises. Return whether the step was accepted, or had an effect."""
    simulation.history.append(line)
    done = _take(simulation, line)
    simulation.loop.run_for(0.0)
    simulation.promises.check()
    return done


def _take(simulation: Simulation, line: str) -> bool:
    word, _, rest = line.partition(" ")
    match word, *([] if word == "apply" else shlex.split(rest)):
        case "kfctl", *arguments:
            return kfctl(simulation, *arguments)
        case "on", name, "kfctl", *arguments:
            return (host := simulation.host(name)).up and kfctl(simulation, *arguments, on=host)
        case "isolate", names:
            simulation.partition([each for each in simulation.hosts if each.name in names.split(",")])
        case ("heal",):
            was_cut = any(each.is_cut for each in simulation.hosts)
            simulation.partition(())
            return was_cut
        case ("apply",):
            file = simulation.directory / "cluster.yaml"
            file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **json.loads(rest)}))
            return kfctl(simulation, "apply", "-f", str(file))
        case "join", name, role:
            made = simulation.kfctl("token", "create", f"--role={role}")
            return made.exit_code == 0 and join(simulation, name, made.stdout)
        case "rejoin", name:
            return _rejoin(simulation, simulation.host(name))
        case ("block-drain",):
            return (api := simulation.kubernetes) is not None and bool(api.put("poddisruptionbudgets", BUDGET))
        case ("unblock-drain",):
            if (api := simulation.kubernetes) is not None:
                api.remove("poddisruptionbudgets", "web", "default")
        case "kubectl", "delete", "node", name:
            if (api := simulation.kubernetes) is not None:
                api.remove("nodes", name)
        case ("crash-leader",):
            simulation.crash_coordinator()
        case "days", count:
            for _ in range(4 * int(count)):
                simulation.loop.run_for(6 * 3600.0)
                simulation.promises.check()
        case "phases", count:
            simulation.settle(int(count))
        case ("settle",):
            simulation.settle()
        case fault, *component, name if any(each.name == name for each in simulation.hosts):
            return _on_host(simulation, fault, "".join(component), name)
        case _:
            return False  # a shortened sequence may name a host that never joined
    return True


def _on_host(simulation: Simulation, fault: str, component: str, name: str) -> bool:
    host = simulation.host(name)
    was_up, simulation.loop.active_at = host.up, simulation.loop.now
    simulation.changed()
    match fault:
        case "lose" if not any(
            has_copy(HostProcess(simulation, each)) for each in simulation.keepers if each is not host
        ):
            return False
        case "die" | "lose":
            simulation.power_off(host)
            host.lost |= fault == "lose"
            return was_up or host.lost
        case "return":
            simulation.power_on(host)
            return host.up != was_up
        case "repair":
            host.broken.discard(component)
            if can_repair(simulation, host, component):
                host.bad_releases.pop(component, None)
        case "break-new" if component in host.installed:
            current = host.installed[component].release
            host.bad_releases[component] = {each for each in simulation.etcd_versions if each > current}
        case "break" if component in host.installed:
            host.broken.add(component)
            host.stop(component)
            host.logs[component] = f"{component}: segmentation violation"
        case "break-flags" if component in host.installed and host.applied:
            flags = host.applied.running.cluster.component(component).extra_args
            host.bad_flags[component] = {name: value for name, value in flags.items() if value is not None}
            host.stop(component)
            host.logs[component] = f"{component}: cannot start with these flags"
        case "corrupt" if host.member is not None:
            host.member.corrupt = True
            host.stop(ETCD)
            host.logs |= {ETCD: host.member.start(name, "")} if ETCD in host.installed else {}
        case "break" | "break-new" | "break-flags" | "corrupt":
            return False
        case _:
            raise ValueError(f"unknown step {fault}")
    return True


def can_repair(simulation: Simulation, host: Host, component: str) -> bool:
    """Return whether a person gets a new version to start. For etcd, only once there is no way back."""
    if component != ETCD or ETCD not in host.bad_releases:
        return True
    used = {each.member.raft.version for each in simulation.members if each.member and each.spec and each.spec.etcd}
    return any(minor(simulation.etcd_versions[each]) in used for each in host.bad_releases[ETCD])


def kfctl(simulation: Simulation, *arguments: str, on: Host | None = None) -> bool:
    """Run a command. Return whether it has succeeded, or has started or resumed an operation."""
    promises = simulation.promises
    if "NEWEST" in arguments:
        newest = max(snapshots.usable(simulation.coordinator), key=lambda each: each.created).name
        arguments = tuple(newest if each == "NEWEST" else each for each in arguments)
    if arguments[:2] == ("node", "remove"):
        promises.removable.add(arguments[2])
    before = {(each.id, each.status) for each in simulation.operations}
    could_lose, promises.may_lose_data = promises.may_lose_data, promises.may_lose_data or arguments[0] == "restore"
    result = simulation.kfctl(*arguments, on=on)
    assert result.exit_code != 2, f"invalid command {shlex.join(arguments)}: {result.output}"
    simulation.output = result.output
    after = [each for each in simulation.operations if (each.id, each.status) not in before]
    promises.may_lose_data = could_lose or any(each.kind == "etcd-restore" for each in after)
    return result.exit_code == 0 or any(each.requested_by != "scheduler" for each in after)


def join(simulation: Simulation, name: str, printed: str) -> bool:
    """Join a new host with what `kfctl token create` has printed."""
    try:
        simulation.join(name, json.loads(printed)["token"])
    except grpc.aio.AioRpcError as error:
        simulation.output = str(error.details())
        return False
    return True


def _rejoin(simulation: Simulation, host: Host) -> bool:
    role = host.spec.node.role if host.spec else "worker"
    created = simulation.kfctl("token", "create", f"--host={host.name}", f"--role={role}")
    if created.exit_code != 0:
        return False
    try:
        simulation.rejoin(host, json.loads(created.stdout)["token"])
    except grpc.aio.AioRpcError:
        return False
    return True
