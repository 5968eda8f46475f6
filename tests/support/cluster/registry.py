"""A real registry on this machine, which tests push images to and lab hosts pull from."""

import contextlib
import gzip
import json
import tarfile
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.lab import machine
from tests.support.cluster.operator import Operator
from tests.support.servers import mirror
from tests.support.servers.registry import docker_registry


@dataclass(frozen=True)
class Registry:
    """A registry without TLS or a login. `name` is its ADDRESS:PORT."""

    name: str

    def push(self, archive: Path, repository: str, tag: str, files: Mapping[str, bytes] | None = None) -> str:
        """Push the image in an archive of tests/lab/archive.py, and return its reference.

        `files` (path without a leading slash → content) become one more layer, in which they are executable.
        """
        with tarfile.open(archive) as tar:
            content = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
        (index,) = json.loads(content["manifest.json"])
        config, layers = json.loads(content[index["Config"]]), [content[name] for name in index["Layers"]]
        if files:
            layers.append(gzip.decompress(mirror.tarball(files)))
            config["rootfs"]["diff_ids"].append(f"sha256:{mirror.sha256(layers[-1])}")
            config["history"].append({})
        image = (json.dumps(config).encode(), layers)
        mirror.push(f"http://{self.name}", repository, tag, {config["architecture"]: image})
        return f"{self.name}/{repository}:{tag}"


@contextlib.contextmanager
def running(operator: Operator) -> Iterator[Registry]:
    """Run a registry on the hosts' gateway, and add it to the operator's settings. Build the cluster in the block."""
    machine.install({"docker-registry": "docker-registry"})
    listen = {"addr": f"{operator.first.address.rpartition('.')[0]}.1:0"}
    with (
        tempfile.TemporaryDirectory() as directory,
        docker_registry(Path(directory), Path(directory, "storage"), http=listen) as url,
    ):
        registry = Registry(url.removeprefix("http://"))
        operator.settings.setdefault("registries", {})[registry.name] = {"plainHttp": True}
        yield registry
