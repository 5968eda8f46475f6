"""make bench-apply-fleet: apply changes that restart nothing to the simulated cluster of `make bench-busy`.

Prints the seconds on the virtual clock from each command to the end of its operation. Variable: HOSTS=50,500.
"""

import json
import os
from pathlib import Path

from tests.bench import busy

CHANGES: dict[str, dict[str, object]] = {
    "file": {"files": [{"path": "/etc/example/app.conf", "content": "setting = value\n", "allHosts": True}]},
    "snapshot_interval": {"etcdSnapshots": {"intervalHours": 1}},
}


def apply(simulation: busy.BusySimulation, file: Path, settings: dict[str, object]) -> float:
    """Return the simulated seconds that a change takes. Exits if it does not succeed."""
    file.write_text(json.dumps({"apiVersion": "kubefort.dev/v1", "kind": "Cluster", **settings}))
    records = simulation.coordinator.records
    earlier = len(records.operations())
    output = simulation.command("apply", "-f", str(file))
    while records.running():
        simulation.loop.run_for(1.0)
    started = [record.state for record in records.operations()[earlier:]]
    if [state.status for state in started] != ["succeeded"]:
        raise SystemExit(f"the apply did not succeed: {output}")
    return round(started[0].ended - started[0].created, 1)


def main() -> None:
    figures = {}
    for hosts in map(int, (os.environ.get("HOSTS") or "50,500").split(",")):
        with busy.simulated(hosts, seed=1) as simulation:
            busy.Tenants(simulation.cluster, hosts - busy.CONTROL_PLANES, seed=1).fill()
            simulation.loop.run_for(900.0)
            for name, settings in CHANGES.items():
                figures[f"{name}_s_{hosts}"] = apply(simulation, simulation.directory / "cluster.yaml", settings)
                busy.say(json.dumps(figures))
    print(json.dumps({"bench": "apply-fleet", **figures}))


if __name__ == "__main__":
    main()
