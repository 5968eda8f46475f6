"""Measure the memory, CPU and fail-over of kubefort-vip with 1 and with 200 Service addresses. Requires root.

Three real processes run in network namespaces, and DNAT rules stand in for kube-proxy. The holder of all addresses is
cut off at the switch without losing its carrier. ROUNDS sets the number of fail-overs (default: 10). In the last
row, the processes also hold a virtual IP for the API. Run it with `python -m tests.bench.service_addresses`.
"""

import json
import os
import tempfile
from pathlib import Path
from typing import Any

from tests.support.netns.hosts import Lab
from tests.support.netns.services import measure


def run(count: int, rounds: int, *, api: bool = False) -> dict[str, Any]:
    """Return `rss_mb`, `cpu_percent`, the median `failover_s` and all `failovers_s` for `count` addresses."""
    with tempfile.TemporaryDirectory() as directory:
        lab = Lab(Path(directory))
        try:
            return measure(lab, count, rounds, api=api)
        finally:
            lab.close()


def main() -> None:
    rounds = int(os.environ.get("ROUNDS", "10"))
    print(json.dumps({"rows": [run(1, rounds), run(200, rounds), run(200, rounds, api=True)]}))


if __name__ == "__main__":
    main()
