"""Build a bundle: a directory with everything that one Kubernetes version needs on a host.

bin/NAME            kubelet, kubectl, kubeadm, kube-proxy, the control plane, etcd and its tools, and helm
images/NAME.tar     docker-archives: the control plane, kube-proxy, etcd, coredns, pause, and busybox for test pods
runtime/NAME        containerd, its shim, ctr and runc
cni/NAME            the CNI plugins
manifest.json       kubernetesVersion, etcdVersion, artifacts: kind, name, file, sha256, size, and an image's ref

Images have kubeadm's names. The tags of etcd and CoreDNS are the versions of the binaries inside, which may be older
than the ones that kubeadm would choose. As in the official images, CoreDNS does not run as root, CoreDNS and
kube-apiserver have a file capability, and kube-proxy has nft 1.0.6, which is older than the nft of most hosts.

If OFFICIAL_VARIABLE names a directory, `kfctl bundle create` downloads the bundles to it. The lab adds only busybox.
"""

import functools
import json
import os
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from tests.lab import artifacts, debian, image, machine, rootfs, runtime
from tests.lab.archive import Image, sha256, write
from tests.lab.paths import build_once, cache
from tests.lab.shell import run, step

CONTROL_PLANE = ("kube-apiserver", "kube-controller-manager", "kube-scheduler")
TEST_IMAGE = "kubefort.lab/busybox:1"
"""A static busybox (httpd, nslookup, wget by address, nc, sh) for pods of tests."""

GLIBC = tuple(f"/lib/x86_64-linux-gnu/{name}" for name in ("libpthread.so.0", "libdl.so.2", "libresolv.so.2"))
"""These pull in libc and the dynamic loader. The packaged binaries are dynamically linked."""
PROXY_TOOLS = ("/usr/sbin/xtables-nft-multi", "/usr/sbin/nft", "/usr/sbin/conntrack", "/usr/sbin/ip", "/bin/dash")
PROXY_LIBRARIES = "/usr/lib/x86_64-linux-gnu/xtables"
PROXY_MATCHES = (f"{PROXY_LIBRARIES}/libxt_statistic.so",)  # needs libm, which the binaries do not pull in
PROXY_LINKS = {"bin/sh": "dash"} | {
    f"usr/sbin/{command}{suffix}": "xtables-nft-multi"
    for command in ("iptables", "ip6tables")
    for suffix in ("", "-save", "-restore")
}
PAUSE = '#!/bin/busybox sh\n[ "$#" = 0 ] || exit 0\nexec /bin/pause -P\n'
"""catatonit in pause mode. `kubeadm upgrade` runs the image with -v in a Job, which must exit."""
FORMAT = 11
"""Increase this number when bundles that were built earlier must be rebuilt."""
OFFICIAL_VARIABLE = "KUBEFORT_LAB_OFFICIAL_BUNDLES"
CREATE = (str(Path(sys.executable).with_name("kfctl")), "bundle", "create")


def ensure(version: str, etcd_suite: str | None = None) -> Path:
    """Return the bundle directory of `version`, building it first if needed. Raises LabError.

    etcd_suite: take etcd from this Debian suite (bookworm: 3.4, trixie: 3.5) instead of the version's own.
    """
    official_directory = os.environ.get(OFFICIAL_VARIABLE)
    if official_directory and not etcd_suite:
        return build_once(Path(official_directory, version), functools.partial(_download, version))
    name = f"{version}-etcd-{etcd_suite}" if etcd_suite else version
    target = cache() / f"bundles-{FORMAT}" / artifacts.source() / name
    return build_once(target, lambda partial: _build(version, etcd_suite, partial))


def references(version: str) -> dict[str, str]:
    """Return the image references in the bundle of `version` by name."""
    manifest = json.loads((ensure(version) / "manifest.json").read_text())
    return {artifact["name"]: artifact["ref"] for artifact in manifest["artifacts"] if artifact["kind"] == "image"}


def _download(version: str, target: Path) -> None:
    """Fill `target` with `kfctl bundle create`, and add the image for the pods of tests."""
    with step(f"downloading the official bundle of {version}"):
        run(*CREATE, version, f"--output-dir={target}", timeout=1800)
    machine.prepare()
    path = target / "images/busybox.tar"
    manifest = json.loads((target / "manifest.json").read_text())
    (target / "work").mkdir()
    write(_busybox(image.ensure(artifacts.suite(version)), target / "work"), path)
    shutil.rmtree(target / "work")
    manifest["artifacts"].append({**listed(target, "image", path), "ref": TEST_IMAGE})
    (target / "manifest.json").write_text(json.dumps(manifest, indent=1) + "\n")


def _build(version: str, etcd_suite: str | None, target: Path) -> None:
    """Fill the empty directory `target` with the lab's own bundle of a version."""
    machine.prepare()
    # Fetch the binaries while the host image is built.
    with ThreadPoolExecutor() as pool:
        fetching = pool.submit(artifacts.fetch_binaries, version)
        host_image = image.ensure(artifacts.suite(version))
    binaries = {path.name: path for path in fetching.result().iterdir()}
    binaries["helm"] = artifacts.helm(version)
    if etcd_suite:
        binaries = {name: path for name, path in binaries.items() if not name.startswith("etcd")}
        binaries |= debian.etcd_binaries(etcd_suite)

    with step(f"building the bundle of {version}"):
        for directory in ("bin", "images", "runtime", "cni", "work"):
            (target / directory).mkdir()
        entries = _add_binaries_and_images(version, binaries, host_image, target)
        entries += _add_runtime(version, target)
        etcd_version = artifacts.version_of(binaries["etcd"])
        manifest = {"kubernetesVersion": version, "etcdVersion": etcd_version, "artifacts": entries}
        (target / "manifest.json").write_text(json.dumps(manifest, indent=1) + "\n")
        shutil.rmtree(target / "work")


def _add_binaries_and_images(
    version: str, binaries: dict[str, Path], host_image: str, target: Path
) -> list[dict[str, object]]:
    """Fill bin/ and images/ of the bundle `target`, and return their manifest entries."""
    for name in binaries.keys() - {"coredns"}:
        (target / "bin" / name).hardlink_to(binaries[name])

    def list_binary(path: Path) -> dict[str, object]:
        return listed(target, "binary", path)

    def write_image(name: str, content: Image) -> dict[str, object]:
        path = target / "images" / f"{name}.tar"
        write(content, path)
        return {**listed(target, "image", path), "ref": content.ref}

    with ThreadPoolExecutor(max_workers=2) as pool:
        # The pool hashes the binaries while this thread collects the files of the images.
        binary_entries = pool.map(list_binary, sorted((target / "bin").iterdir()))
        images = _images(version, binaries, host_image, target / "work")
        entries = list(binary_entries)
        entries += pool.map(write_image, images.keys(), images.values())
    return entries


def _add_runtime(version: str, target: Path) -> list[dict[str, object]]:
    """Fill runtime/ and cni/ of the bundle `target`, and return their manifest entries."""
    entries = []
    for file in runtime.files(version):
        path = target / file.kind / file.path.name
        path.hardlink_to(file.path)
        entries.append({**listed(target, file.kind, path), "version": file.version})
    return entries


def _images(version: str, binaries: dict[str, Path], host_image: str, work: Path) -> dict[str, Image]:
    """Return the content of each image by name. Files that come from `host_image` are copied to `work`."""
    refs = artifacts.actual_images(version, binaries)
    glibc = rootfs.files(host_image, GLIBC, [], work / "glibc")
    proxy_tools = _proxy_tools(host_image, work)
    busybox = _busybox(host_image, work)

    def component_image(component: str) -> Image:
        """Return an image with glibc and the binaries whose names start with `component`, such as etcd and etcdctl."""
        files = {f"usr/local/bin/{name}": path for name, path in binaries.items() if name.startswith(component)}
        return Image(refs[component], entrypoint=[f"/usr/local/bin/{component}"], files=glibc | files, links={})

    (work / "pause").write_text(PAUSE)
    catatonit = debian.unpacked("trixie", "catatonit") / "usr/bin/catatonit"
    pause_files = busybox.files | {"pause": work / "pause", "bin/pause": catatonit}

    images = {component: component_image(component) for component in (*CONTROL_PLANE, "etcd")}
    images["kube-apiserver"] = replace(images["kube-apiserver"], binds_low_ports=True)
    images["coredns"] = replace(component_image("coredns"), user="65532:65532", binds_low_ports=True)
    kube_proxy = component_image("kube-proxy")
    images["kube-proxy"] = replace(kube_proxy, files=kube_proxy.files | proxy_tools, links=PROXY_LINKS)
    images["pause"] = Image(refs["pause"], entrypoint=["/pause"], files=pause_files, links={})
    images["busybox"] = busybox
    return images


def _proxy_tools(host_image: str, work: Path) -> dict[str, Path]:
    """Return the tools that kube-proxy runs, with their libraries. nft is bookworm's, as in the official image."""
    files = rootfs.files(host_image, PROXY_TOOLS + PROXY_MATCHES, [PROXY_LIBRARIES], work / "proxy")
    for package, name in (("nftables", "nft"), ("libnftables1", "libnftables.so.1")):
        (path_in_image,) = (path for path in files if Path(path).name == name)
        files[path_in_image] = debian.unpacked("bookworm", package) / "usr" / path_in_image.removeprefix("usr/")
    return files


def _busybox(host_image: str, work: Path) -> Image:
    files = rootfs.files(host_image, ["/bin/busybox"], [], work / "busybox")
    applets = set(run(files["bin/busybox"], "--list").split()) - {"busybox"}
    links = {f"bin/{name}": "busybox" for name in applets}
    return Image(TEST_IMAGE, entrypoint=["/bin/sh"], files=files, links=links, directories=("tmp", "etc", "www"))


def listed(target: Path, kind: str, path: Path) -> dict[str, object]:
    """Return the manifest entry for a file."""
    relative = str(path.relative_to(target))
    return {"kind": kind, "name": path.stem, "file": relative, "sha256": sha256(path), "size": path.stat().st_size}
