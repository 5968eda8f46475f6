"""make bench-restore: time the way back after the loss of all hosts.

A cluster with a virtual IP and a Secret is backed up, and its host is deleted. A new host has the package, the bundle
and the backup. `restore_s` lasts from the first command on it until kubectl has read the Secret. `commands` counts the
commands that ran on the new host in that time, without the one that reads the Secret.
"""

import base64
import json
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

from tests.lab import Lab
from tests.lab.artifacts import CURRENT
from tests.lab.shell import LabError
from tests.support.cluster.operator import Operator
from tests.support.cluster.restores import back_up, prepare_new_host

GOAL_S = 60.0
READ = ("kubectl", "get", "secret", "saved", "--output=jsonpath={.data.word}")


def main() -> int:
    with Lab("bench-restore") as lab, tempfile.TemporaryDirectory() as directory:
        operator = Operator.with_hosts(lab, "trixie", CURRENT, 1, 0)
        operator.build()
        operator.kubectl("create", "secret", "generic", "saved", "--from-literal=word=kept")
        backup, new = back_up(operator.first, Path(directory)), lab.create("new1", operator.suite)
        lab.remove(operator.first)
        restore = prepare_new_host(operator, new, backup, operator.first)
        new.run("sync")
        with mock.patch.object(new, "run_coded", wraps=new.run_coded) as calls:  # every command goes through it
            begin = time.monotonic()
            print(new.run(*restore, "--yes", timeout=600))
            word = base64.b64decode(new.run(*READ))
            seconds = round(time.monotonic() - begin, 1)
        if word != b"kept":
            raise LabError(f"the restored Secret has the value {word.decode()}, expected kept")
        print(new.run("kfctl", "status"))
    commands = sum(call.args != READ for call in calls.call_args_list)
    row = {"event": "restore_s", "ours": seconds, "peer": GOAL_S, "ratio": round(seconds / GOAL_S, 2)}
    print(
        json.dumps({"bench": "restore", "restore_s": seconds, "commands": commands, **row, "unit": "s", "rows": [row]})
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
