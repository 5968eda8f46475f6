"""Try the configuration files of kube-scheduler and kube-proxy on a binary.

With --write-config-to, both load and validate the file, and exit before they open a port. The
kubelet and the API server have no such flag.
"""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections.abc import Callable, Collection, Sequence
from pathlib import Path, PurePosixPath

from kubefort.config import kubectl_yaml
from kubefort.errors import KubefortError
from kubefort.model.document import Object, encode
from kubefort.model.settings.cluster import Cluster
from kubefort.model.text import abridged, quoted
from kubefort.system.process import Output, run

SCHEDULER = "kube-scheduler"
TIMEOUT_S = 20.0


def of_scheduler(cluster: Cluster, stored: Callable[[str], bytes]) -> str:
    """Return the scheduler's --config as JSON, without the names of other files on the host.

    Returns "" unless the file is in `files`, and the bundle's scheduler reads it: another image may have other plugins.
    """
    settings = cluster.component(SCHEDULER)
    given = PurePosixPath(settings.flag("config"))
    volumes = (volume for volume in settings.extra_volumes if given.is_relative_to(volume.mount_path))
    paths = (*(volume.host_path / given.relative_to(volume.mount_path) for volume in volumes), given)
    file = next((each for path in paths for each in cluster.files if each.path == str(path)), None)
    if file is None or b'"image":' in encode(settings.patch):
        return ""
    try:
        found = kubectl_yaml.documents(stored(file.source).decode() if file.source else file.content or "")
        document = next(filter(None, found))
        (document.get("clientConnection") or {}).pop("kubeconfig", None)
        for extender in document.get("extenders") or ():
            extender.pop("tlsConfig", None)
        return json.dumps(document)
    except (KubefortError, OSError, ValueError, TypeError, AttributeError, StopIteration):
        return ""


async def file_blocker(
    binary: Path, component: str, config: str, flags: Sequence[str], removed: Collection[str]
) -> str:
    """Return why the binary rejects `config` (JSON) without the `removed` feature gates, or "". Raises like `run`."""
    document: Object = json.loads(config)
    if isinstance(gates := document.get("featureGates"), dict):
        document["featureGates"] = {name: on for name, on in gates.items() if name not in removed}
    command = [str(binary), *flags, "--write-config-to=/dev/null"]
    if component == SCHEDULER:
        command += ("--secure-port=0", "--master=http://127.0.0.1:0")
    with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:  # /tmp is read-only
        path = Path(directory, "config.json")
        path.write_text(json.dumps(document))
        result = await run(*command, f"--config={path}", timeout=TIMEOUT_S, check=False)
    if result.code <= 0 or (await run(*command, timeout=TIMEOUT_S, check=False)).code != 0:
        return ""
    what = "the file in --config" if component == SCHEDULER else "the settings in kubeProxy"
    return f"{what} {quoted('it says', abridged(_error(result), 400))}"


def _error(result: Output) -> str:
    """Return the last error that klog has written, or else the last line. It is only for printing."""
    errors = re.findall(r"^[EF]\d{4} [^\]]*\] (.*)", result.stderr, re.MULTILINE)
    return str(("", *(errors or result.stderr.strip().splitlines()))[-1])
