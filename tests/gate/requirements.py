"""Check what `make gate SOURCE=...` needs, before anything is built.

This module runs before .venv exists, so it imports only the standard library.
"""

import http.client
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

LAB = "lab"
OFFICIAL = "official"
SOURCES = (LAB, OFFICIAL)
ADDONS_JOURNEY = "add-ons"
URLS = (
    "https://dl.k8s.io/release/stable.txt",
    "https://registry.k8s.io/v2/",
    "https://github.com/etcd-io/etcd/releases/download/v3.5.16/SHA256SUMS",
    "https://get.helm.sh/helm-v3.16.4-linux-amd64.tar.gz.sha256sum",
)
"""Something small from each site that `kfctl bundle create` downloads from."""
ADDON_URLS = (
    "https://kubernetes-sigs.github.io/metrics-server/index.yaml",
    "https://ghcr.io/v2/",
    "https://registry-1.docker.io/v2/",
)
MODULES = ("nft_queue", "nfnetlink_queue")
TIMEOUT_S = 8.0


def _request_error(url: str) -> str | None:
    """Request a URL, and return why that failed, or None if the site has answered as it should."""
    try:
        urllib.request.urlopen(url, timeout=TIMEOUT_S).close()
    except urllib.error.HTTPError as error:
        with error:
            registry_asks_for_a_token = error.code == 401 and url.endswith("/v2/")
            return None if registry_asks_for_a_token else str(error)
    except (OSError, http.client.HTTPException) as error:
        return str(getattr(error, "reason", error))
    return None


def unreachable(urls: Sequence[str]) -> dict[str, str]:
    """Return URL → error. All are tried at once, in threads that may be left behind: a DNS lookup has no timeout."""
    # A URL keeps this error unless its thread finishes in time.
    errors: dict[str, str | None] = dict.fromkeys(urls, f"no answer in {TIMEOUT_S:g} seconds")

    def attempt(url: str) -> None:
        errors[url] = _request_error(url)

    threads = [threading.Thread(target=attempt, args=(url,), daemon=True) for url in urls]
    deadline = time.monotonic() + TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, deadline - time.monotonic()))
    return {url: error for url, error in errors.items() if error}


def _load_modules() -> str | None:
    """Load MODULES, and return why that failed, or None. Container hosts cannot load any into the shared kernel."""
    try:
        subprocess.run(["modprobe", "--all", *MODULES], capture_output=True, text=True, check=True)
    except FileNotFoundError:
        return "modprobe is missing; install the package kmod"
    except subprocess.CalledProcessError as error:
        return str(error.stderr).strip() or str(error)
    return None


def blocker(source: str, only: Sequence[str] = ()) -> str | None:
    """Return why the journeys in `only` (default: all) cannot run from this source, and what to do; or None."""
    if source not in SOURCES:
        return f"cannot run the release suite: SOURCE is {source!r}, expected {LAB} (the default) or {OFFICIAL}"
    if source == LAB:
        return None
    journeys = {name.partition("/")[0] for name in only}
    with_addons = not only or ADDONS_JOURNEY in journeys

    errors = unreachable((*URLS, *ADDON_URLS) if with_addons else URLS)
    if errors:
        lines = ["cannot run the release suite with SOURCE=official: this machine does not reach the official sites"]
        lines += [f"  {urlsplit(url).netloc}: {error} ({url})" for url, error in errors.items()]
        lines.append("Run it on a machine with internet access. `make gate` without SOURCE needs none of these sites.")
        return "\n".join(lines)

    if not with_addons:
        return None
    modules_error = _load_modules()
    if modules_error is None:
        return None
    return (
        f"cannot run the journey {ADDONS_JOURNEY}: its NetworkPolicy enforcer needs the kernel modules "
        f"{' and '.join(MODULES)}\n  {modules_error}\n"
        "Run it as root on a kernel that has them, or select the other journeys with ONLY."
    )


def main(source: str, *only: str) -> None:
    if reason := blocker(source, only):
        sys.exit(reason)
    if source == OFFICIAL and not Path("/sys/fs/cgroup/cgroup.controllers").exists():
        print(
            "warning: this machine has cgroup v1, which the kubelet refuses by default from 1.35 on. "
            "The clusters will run with failCgroupV1: false. To test the default, use a machine with cgroup v2."
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
