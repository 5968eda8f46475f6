"""Build a bundle that also contains load balancer images, made from Debian's binaries.

nginx needs the stream module to proxy TCP. Lab hosts do not have it, so it is installed in a copy of their image.
"""

import hashlib
import json
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.lab import artifacts, bundle, image, proxy, rootfs
from tests.lab.archive import Image, write
from tests.lab.paths import build_once
from tests.lab.shell import run, step

STREAM = ("/usr/lib/nginx/modules/ngx_stream_module.so", "/etc/nginx/modules-enabled/50-mod-stream.conf")

FORMAT = 2


def ensure(version: str, references: Mapping[Any, str]) -> Path:
    """Return the directory of a bundle of `version` with haproxy and nginx images under these references."""
    plain_bundle = bundle.ensure(version)
    recipe = hashlib.sha256(f"{FORMAT} {json.dumps(references)}".encode()).hexdigest()[:12]

    def build(target: Path) -> None:
        with step(f"adding load balancers to the bundle of {version}"):
            shutil.copytree(plain_bundle, target, copy_function=os.link, dirs_exist_ok=True)
            _add_images(version, references, target)

    return build_once(plain_bundle.with_name(f"{version}-balancers-{recipe}"), build)


def _add_images(version: str, references: Mapping[Any, str], target: Path) -> None:
    """Build an image for each load balancer in the bundle `target`, and list it in the manifest."""
    host_image = _host_image_with_stream(artifacts.suite(version))
    work = target / "work"
    manifest = json.loads((target / "manifest.json").read_text())
    for name, ref in references.items():
        binary = f"/usr/sbin/{name}"
        needed = (binary, *STREAM) if name == "nginx" else (binary,)
        files = rootfs.files(host_image, needed, [], work / name)
        links = {"usr/share/nginx/modules": "/usr/lib/nginx/modules"}
        path = target / "images" / f"{name}.tar"
        write(Image(ref, entrypoint=[binary], files=files, links=links), path)
        manifest["artifacts"].append({**bundle.listed(target, "image", path), "ref": ref})
    shutil.rmtree(work)
    (target / "manifest.json").unlink()  # a hard link to the plain bundle's manifest
    (target / "manifest.json").write_text(json.dumps(manifest, indent=1) + "\n")


def _host_image_with_stream(suite: str) -> str:
    """Return a copy of the host image that has nginx's stream module."""
    base = image.ensure(suite)
    name = base.replace("kubefort-lab/", "kubefort-lab-balancers/")
    if image.exists(name):
        return name
    container = f"kubefort-lab-balancers-{suite}"
    install = "apt-get -qq update && apt-get -qq install -y --no-install-recommends libnginx-mod-stream"
    run("docker", "rm", "-f", container, check=False)
    options = ("--name", container, "--network=host", "--entrypoint=/bin/sh")
    variables = [f"--env={name}={value}" for name, value in proxy.variables().items()]
    run("docker", "run", *options, *variables, base, "-c", install, timeout=300)
    run("docker", "commit", container, name, timeout=300)
    run("docker", "rm", container)
    return name
