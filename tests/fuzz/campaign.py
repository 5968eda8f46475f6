"""`make fuzz`: fuzz the RPCs and the parsers, print each distinct failure, and end with one line of JSON."""

import argparse
import asyncio
import contextlib
import io
import json
import math
import multiprocessing
import os
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.fuzz import parsers, rpcs
from tests.fuzz.result import Result

SHARES = {
    "RPCs": 0.1,
    "cluster.yaml": 0.03,
    "manifests": 0.03,
    "bundle manifest": 0.1,
    "backup": 0.005,
    "host files": 0.05,
    "API objects": 0.05,
    "VRRP": 0.635,
}
"""Each target's share of the inputs. Slow targets get fewer."""
JOBS = 10
"""The number of parts for each target. Each part of the RPCs has its own coordinator."""


def run(job: tuple[str, str, int]) -> Result:
    target, seed, count = job
    # In memory if possible, because the coordinator syncs every write.
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(dir=memory) as directory, contextlib.redirect_stderr(io.StringIO()):
        if target == "RPCs":
            return asyncio.run(rpcs.run(seed, math.ceil(count / len(rpcs.CALLERS)), Path(directory)))
        return parsers.run(target, seed, count, Path(directory))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument("--seed", default=str(random.randrange(10**6)))
    parser.add_argument("--only", choices=SHARES, action="append", help="run only this target's share")
    options = parser.parse_args()
    os.environ["GRPC_VERBOSITY"] = "NONE"  # gRPC logs every failed handshake
    parts = max(1, min(JOBS, options.inputs // 50_000))
    jobs = [
        (target, f"{options.seed}-{part}", math.ceil(options.inputs * SHARES[target] / parts))
        for target in options.only or SHARES
        for part in range(parts)
    ]
    total, started = Result(), time.monotonic()
    with multiprocessing.get_context("spawn").Pool() as pool:
        for done, result in enumerate(pool.imap_unordered(run, jobs), 1):
            for failure, example in (result.crashes | result.unauthorised).items():
                if failure not in total.crashes | total.unauthorised:
                    print(f"FAILED {failure}\n  {example}", flush=True)
            total.add(result)
            print(f"part {done} of {len(jobs)}: {total.inputs.total()} inputs", file=sys.stderr, flush=True)
    summary = {
        "inputs": total.inputs.total(),
        "crashes": len(total.crashes),
        "unauthorised": len(total.unauthorised),
        "seed": options.seed,
        "seconds": round(time.monotonic() - started),
        "targets": {name: {"inputs": count, "accepted": total.accepted[name]} for name, count in total.inputs.items()},
    }
    print(json.dumps(summary))
    return 1 if total.crashes or total.unauthorised else 0


if __name__ == "__main__":
    sys.exit(main())
