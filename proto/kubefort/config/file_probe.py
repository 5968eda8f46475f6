"""Try the configuration files of kube-scheduler and kube-proxy on a binary.

With --write-config-to, both load and validate the file, and exit before they open a port. The
kubelet and the API server have no such flag.
"""

import json
import os
import re
import tempfile
from collections.abc import Callable, Collection, Sequence
from pathlib import Path, PurePosixPath

from kubefort.config import kubectl_yaml
from kubefort.errors import KubefortError
from kubefort.model.document import Object, encode
from kubefort.model.settings.cluster import Cluster, HostFile
from kubefort.model.text import abridged, quoted
from kubefort.system.process import Output, run

SCHEDULER = "kube-scheduler"
TIMEOUT_S = 20.0
_MAX_ERROR_LENGTH = 400


def of_scheduler(cluster: Cluster, stored: Callable[[str], bytes]) -> str | None:
    """Return the scheduler's --config as JSON, without the names of other files on the host.

    Returns None if there is nothing to try: the file is not in `files`, cannot be read or parsed, or is for another
    image than the bundle's, which may have other plugins. `stored` returns the content of a stored file.
    """
    file = _scheduler_config_file(cluster)
    patches_image = b'"image":' in encode(cluster.component(SCHEDULER).patch)
    if file is None or patches_image:
        return None
    try:
        content = stored(file.source) if file.source else file.content
        documents = [document for document in kubectl_yaml.documents(content or "") if document]
        if not documents:
            return None
        _remove_file_references(documents[0])
        return json.dumps(documents[0])
    except KubefortError, OSError, ValueError, TypeError, AttributeError:
        return None


def _scheduler_config_file(cluster: Cluster) -> HostFile | None:
    """Return the entry of `files` that the scheduler's --config names, through a volume or directly."""
    settings = cluster.component(SCHEDULER)
    config_path = PurePosixPath(settings.flag("config"))
    paths_on_host = [
        volume.host_path / config_path.relative_to(volume.mount_path)
        for volume in settings.extra_volumes
        if config_path.is_relative_to(volume.mount_path)
    ]
    paths_on_host.append(config_path)
    for path in paths_on_host:
        for file in cluster.files:
            if file.path == str(path):
                return file
    return None


def _remove_file_references(scheduler_config: Object) -> None:
    if connection := scheduler_config.get("clientConnection"):
        connection.pop("kubeconfig", None)
    for extender in scheduler_config.get("extenders") or ():
        extender.pop("tlsConfig", None)


async def file_blocker(
    binary: Path, component: str, config: str, flags: Sequence[str], removed_gates: Collection[str]
) -> str | None:
    """Run the binary with `config` (JSON), less the removed feature gates, and return why it rejects the file.

    Return None if it accepts the file, and also if the result says nothing about the file: the binary was killed,
    or fails without the file too. Raises like `run`.
    """
    document: Object = json.loads(config)
    gates = document.get("featureGates")
    if isinstance(gates, dict):
        document["featureGates"] = {name: enabled for name, enabled in gates.items() if name not in removed_gates}
    command = [str(binary), *flags, "--write-config-to=/dev/null"]
    if component == SCHEDULER:
        # Open no port, and name a placeholder API server so that the scheduler needs no kubeconfig.
        command += ["--secure-port=0", "--master=http://127.0.0.1:0"]

    # /tmp is read-only for the service.
    with tempfile.TemporaryDirectory(dir=os.environ.get("RUNTIME_DIRECTORY")) as directory:
        path = Path(directory, "config.json")
        path.write_text(json.dumps(document))
        with_file = await run(*command, f"--config={path}", timeout=TIMEOUT_S, check=False)
    was_killed = with_file.code < 0
    if with_file.code == 0 or was_killed:
        return None

    # The file is the cause only if the same command succeeds without it.
    without_file = await run(*command, timeout=TIMEOUT_S, check=False)
    if without_file.code != 0:
        return None
    subject = "the file in --config" if component == SCHEDULER else "the settings in kubeProxy"
    return f"{subject} {quoted('it says', abridged(_last_error(with_file), _MAX_ERROR_LENGTH))}"


def _last_error(result: Output) -> str:
    """Return the last error that klog has written, or else the last line. It is only for printing."""
    klog_errors: list[str] = re.findall(r"^[EF]\d{4} [^\]]*\] (.*)", result.stderr, re.MULTILINE)
    lines = klog_errors or result.stderr.strip().splitlines()
    return lines[-1] if lines else ""
