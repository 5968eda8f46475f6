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

from __future__ import annotations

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
    f"usr/sbin/{ip}{what}": "xtables-nft-multi"
    for ip in ("iptables", "ip6tables")
    for what in ("", "-save", "-restore")
}
PAUSE = '#!/bin/busybox sh\n[ "$#" = 0 ] || exit 0\nexec /bin/pause -P\n'
"""catatonit in pause mode. `kubeadm upgrade` runs the image with -v in a Job, which must exit."""
FORMAT = 11
"""Increase this number when bundles that were built earlier must be rebuilt."""
OFFICIAL_VARIABLE = "KUBEFORT_LAB_OFFICIAL_BUNDLES"
CREATE = (str(Path(sys.executable).with_name("kfctl")), "bundle", "create")


def ensure(version: str, etcd_suite: str = "") -> Path:
    """Return the bundle directory of `version`, building it first if needed. Raises LabError.

    etcd_suite: take etcd from this Debian suite (bookworm: 3.4, trixie: 3.5) instead of the version's own.
    """
    if (official := os.environ.get(OFFICIAL_VARIABLE)) and not etcd_suite:
        return build_once(Path(official, version), functools.partial(_download, version))
    name = f"{version}-etcd-{etcd_suite}" if etcd_suite else version
    target = cache() / f"bundles-{FORMAT}" / artifacts.sources()[0] / name
    return build_once(target, lambda partial: _build(version, etcd_suite, partial))


def references(version: str) -> dict[str, str]:
    """Return the image references in the bundle of `version` by name."""
    manifest = json.loads((ensure(version) / "manifest.json").read_text())
    return {line["name"]: line["ref"] for line in manifest["artifacts"] if line["kind"] == "image"}


def _download(version: str, target: Path) -> None:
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


def _build(version: str, etcd_suite: str, target: Path) -> None:
    machine.prepare()
    with ThreadPoolExecutor() as pool:
        fetching = pool.submit(artifacts.fetch_binaries, version)
        host_image = image.ensure(artifacts.suite(version))
    binaries = {path.name: path for path in fetching.result().iterdir()} | {"helm": artifacts.helm(version)}
    if etcd_suite:
        binaries = {name: path for name, path in binaries.items() if not name.startswith("etcd")}
        binaries |= debian.etcd_binaries(etcd_suite)
    with step(f"building the bundle of {version}"):
        for directory in ("bin", "images", "runtime", "cni", "work"):
            (target / directory).mkdir()
        for name in binaries.keys() - {"coredns"}:
            (target / "bin" / name).hardlink_to(binaries[name])

        def build_image(name: str, content: Image) -> dict[str, object]:
            path = target / "images" / f"{name}.tar"
            write(content, path)
            return {**listed(target, "image", path), "ref": content.ref}

        with ThreadPoolExecutor(max_workers=2) as pool:
            lines = pool.map(functools.partial(listed, target, "binary"), sorted((target / "bin").iterdir()))
            images = _images(version, binaries, host_image, target / "work")
            contents = [*lines, *pool.map(build_image, images.keys(), images.values())]
        for kind, source, release in runtime.files(version):
            (target / kind / source.name).hardlink_to(source)
            contents.append({**listed(target, kind, target / kind / source.name), "version": release})
        etcd = artifacts.version_of(binaries["etcd"])
        manifest = {"kubernetesVersion": version, "etcdVersion": etcd, "artifacts": contents}
        (target / "manifest.json").write_text(json.dumps(manifest, indent=1) + "\n")
        shutil.rmtree(target / "work")


def _images(version: str, binaries: dict[str, Path], host_image: str, work: Path) -> dict[str, Image]:
    refs = artifacts.actual_images(version, binaries)
    glibc = rootfs.files(host_image, GLIBC, [], work / "glibc")
    proxy_tools = rootfs.files(host_image, PROXY_TOOLS + PROXY_MATCHES, [PROXY_LIBRARIES], work / "proxy")
    for package, name in (("nftables", "nft"), ("libnftables1", "libnftables.so.1")):
        (path,) = (path for path in proxy_tools if Path(path).name == name)
        proxy_tools[path] = debian.unpacked("bookworm", package) / "usr" / path.removeprefix("usr/")
    busybox = _busybox(host_image, work)

    def with_binaries(name: str, extra: dict[str, Path], links: dict[str, str]) -> Image:
        own = {f"usr/local/bin/{each}": path for each, path in binaries.items() if each.startswith(name)}
        return Image(refs[name], [f"/usr/local/bin/{name}"], glibc | extra | own, links)

    (work / "pause").write_text(PAUSE)
    catatonit = debian.unpacked("trixie", "catatonit") / "usr/bin/catatonit"
    return {
        **{name: with_binaries(name, {}, {}) for name in (*CONTROL_PLANE, "etcd")},
        "kube-apiserver": replace(with_binaries("kube-apiserver", {}, {}), binds_low_ports=True),
        "coredns": replace(with_binaries("coredns", {}, {}), user="65532:65532", binds_low_ports=True),
        "kube-proxy": with_binaries("kube-proxy", proxy_tools, PROXY_LINKS),
        "pause": Image(
            refs["pause"], ["/pause"], busybox.files | {"pause": work / "pause", "bin/pause": catatonit}, {}
        ),
        "busybox": busybox,
    }


def _busybox(host_image: str, work: Path) -> Image:
    files = rootfs.files(host_image, ["/bin/busybox"], [], work / "busybox")
    applets = set(run(files["bin/busybox"], "--list").split()) - {"busybox"}
    return Image(TEST_IMAGE, ["/bin/sh"], files, {f"bin/{name}": "busybox" for name in applets}, ("tmp", "etc", "www"))


def listed(target: Path, kind: str, path: Path) -> dict[str, object]:
    """Return the manifest entry for a file."""
    relative = str(path.relative_to(target))
    return {"kind": kind, "name": path.stem, "file": relative, "sha256": sha256(path), "size": path.stat().st_size}
