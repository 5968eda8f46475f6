"""List the pinned releases that upstream has passed. `make outdated` runs this, and needs to reach GitHub's API.

Exit codes: 0 if every pin is current, 1 if one has been passed, and 2 if one could not be checked.
"""

import argparse
import http.client
import json
import os
import re
import sys
import urllib.request
from collections.abc import Sequence
from typing import Literal, NamedTuple

from kubefort.kubeadm.names import BALANCER_IMAGES
from kubefort.model import versions
from kubefort.model.network import policies
from kubefort.model.releases.runtimes import numbers
from kubefort.model.settings import named_addons

API = "https://api.github.com"
OFFICIAL_IMAGES = "docker-library/official-images"
"""Its file library/NAME has the tags of an official image that are still built."""
TIMEOUT_S = 30

Follows = Literal["patches", "everything"]


class Project(NamedTuple):
    """A project on GitHub whose releases are the tags `prefix` + X.Y.Z.

    Attributes:
        follows: What passes the newest pin. With "patches", its minor version is a choice, such as containerd's LTS.
            An older pin is kept for an older Kubernetes, so only a patch passes it.
    """

    repository: str
    follows: Follows
    prefix: str = "v"


PROJECTS = {
    "kubernetes": Project("kubernetes/kubernetes", "everything"),
    "crictl": Project("kubernetes-sigs/cri-tools", "everything"),
    "etcd": Project("etcd-io/etcd", "everything"),
    "containerd": Project("containerd/containerd", "patches"),
    "runc": Project("opencontainers/runc", "patches"),
    "cni-plugins": Project("containernetworking/plugins", "everything"),
    "helm": Project("helm/helm", "everything"),
    "metrics-server": Project("kubernetes-sigs/metrics-server", "everything", "metrics-server-helm-chart-"),
    "local-path": Project("rancher/local-path-provisioner", "everything"),
    "kube-network-policies": Project("kubernetes-sigs/kube-network-policies", "everything"),
}
"""Every other pin is an official image."""


class Result(NamedTuple):
    name: str
    pinned: str
    status: Literal["current", "passed", "unknown"]
    detail: str = ""


def pins() -> dict[str, list[str]]:
    """Return name → the versions or image tags of everything that Kubefort downloads in a version of its own choice."""
    pinned = [("etcd", f"3.{minor}.{patch}") for minor, patch in versions.ETCD_PATCHES.items()]
    for minor, patch in versions.PATCHES.items():
        rules = versions.rules(versions.Version(minor, patch))
        pinned += [("kubernetes", f"1.{minor}.{patch}"), ("crictl", versions.crictl_release(minor))]
        pinned += [("containerd", rules.containerd), ("runc", rules.runc)]
        pinned += [("cni-plugins", rules.cni_plugins), ("helm", rules.helm)]
    images = [*BALANCER_IMAGES.values(), policies.IMAGE]
    for addon in named_addons.KNOWN.values():
        pinned.append((addon.name, addon.version))
        images += addon.images
    for image in images:
        name, _, tag = image.rpartition("/")[2].partition(":")
        pinned.append((name, tag))

    by_name: dict[str, list[str]] = {}
    for name, version in dict.fromkeys(pinned):
        by_name.setdefault(name, []).append(version)
    return by_name


def _get(url: str, accept: str) -> bytes:
    request = urllib.request.Request(url, headers={"Accept": accept})
    if token := os.environ.get("GITHUB_TOKEN"):  # it only raises the rate limit
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return bytes(response.read())


def released(api: str, project: Project) -> list[str]:
    """Return a project's releases, without previews (GitHub's REST API, "List matching references")."""
    url = f"{api}/repos/{project.repository}/git/matching-refs/tags/{project.prefix}"
    releases = []
    for reference in json.loads(_get(url, "application/vnd.github+json")):
        release = reference["ref"].removeprefix(f"refs/tags/{project.prefix}")
        if re.fullmatch(r"\d+\.\d+\.\d+", release):
            releases.append(release)
    return releases


def built_tags(api: str, image: str) -> set[str]:
    """Return the tags of an official image that still get updates."""
    text = _get(f"{api}/repos/{OFFICIAL_IMAGES}/contents/library/{image}", "application/vnd.github.raw+json").decode()
    tags: set[str] = set()
    for line in re.findall(r"^(?:Shared)?Tags:(.*)$", text, re.MULTILINE):
        tags.update(tag.strip() for tag in line.split(","))
    if not tags:
        raise ValueError("the response lists no tags")
    return tags


def compare(name: str, pinned: Sequence[str], releases: Sequence[str], follows: Follows) -> list[Result]:
    """Return the result for each pinned version of a project."""
    results = []
    for version in pinned:
        if version.removeprefix("v") not in releases:
            results.append(Result(name, version, "unknown", "upstream has no such tag"))
            continue
        candidates = [release for release in releases if numbers(release)[:2] == numbers(version)[:2]]
        if follows == "everything" and version == max(pinned, key=numbers):
            candidates.append(max(releases, key=numbers))
        newer = [release for release in candidates if numbers(release) > numbers(version)]
        if newer:
            results.append(Result(name, version, "passed", f"upstream has {max(newer, key=numbers)}"))
        else:
            results.append(Result(name, version, "current"))
    return results


def check(api: str, name: str, pinned: Sequence[str]) -> list[Result]:
    """Ask upstream about one name. A failure gives results with the status "unknown"."""
    try:
        if name in PROJECTS:
            return compare(name, pinned, released(api, PROJECTS[name]), PROJECTS[name].follows)
        tags = built_tags(api, name)
    except (OSError, http.client.HTTPException, ValueError, KeyError, TypeError) as error:
        return [Result(name, version, "unknown", f"cannot ask {api}: {error}") for version in pinned]
    results = [Result(name, tag, "current") for tag in pinned if tag in tags]
    results += [Result(name, tag, "passed", "the image is no longer built") for tag in pinned if tag not in tags]
    return results


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--api", default=API, metavar="URL", help="GitHub's API. It gets GITHUB_TOKEN, if that is set.")
    parser.add_argument("-o", "--output", choices=("text", "json"), default="text", help="json lists current pins too.")
    options = parser.parse_args(arguments)

    results = []
    for name, pinned in pins().items():
        results += check(options.api.rstrip("/"), name, pinned)
    statuses = [result.status for result in results]
    if options.output == "json":
        print(json.dumps([result._asdict() for result in results], indent=2))
    else:
        for result in results:
            if result.status != "current":
                print(f"{result.status}: {result.name} {result.pinned}: {result.detail}")
        print(f"{statuses.count('current')} of {len(results)} pins are current")
    if "unknown" in statuses:
        return 2
    return 1 if "passed" in statuses else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
