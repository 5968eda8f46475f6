"""What `kfctl init` does first if it has no bundle: check the input and the host, and download one."""

from __future__ import annotations

import asyncio
import dataclasses

from kubefort.errors import Refused
from kubefort.model import document
from kubefort.model.bundle import MANIFEST
from kubefort.model.cluster import CONTROL_PLANE, Cluster
from kubefort.model.spec import Node, NodeSpec
from kubefort.model.status import Check
from kubefort.system import paths
from kubefort.system.process import run

from kfctl.actions import bundles, init
from kfctl.actions.init_config import InitOptions, requested_cluster, version_to_download
from kfctl.cli.options import Output
from kfctl.cli.source_options import Sources
from kfctl.local import this_host
from kfctl.local.enrolment import enrolled
from kfctl.output.progress import reporter


def with_bundle(options: InitOptions, sources: Sources, output: Output) -> InitOptions:
    """Return `options`, with a downloaded bundle if none was given and the coordinator lacks the one it needs."""
    this_host.require_root("init")
    is_member = enrolled() is not None
    if options.bundles or (is_member and (paths.KUBERNETES / "admin.conf").exists()):
        return options
    report = reporter(output)
    file, host = init.read_input(options, lambda _: None)  # `init` prints the warnings
    stored = [path.parent.name for path in (paths.COORDINATOR / "bundles").glob(f"v*/{MANIFEST}")]
    version = version_to_download(options, file, stored)
    if not version:
        return options
    cluster, _ = requested_cluster(options, file, [version])
    node = Node(host, asyncio.run(init.own_address(options, file, host)), CONTROL_PLANE)
    if not is_member:
        asyncio.run(_check_host(cluster, node, options.ignored))
    if cluster.proxy:
        bundles.use_proxy(cluster.proxy, init.config_directory(options))
    return dataclasses.replace(options, bundles=(bundles.download(cluster, sources, report),))


async def _check_host(cluster: Cluster, node: Node, ignored: tuple[str, ...]) -> None:
    """Run the agent's preflight checks that need no bundle. Raises Refused if one of them reports an error."""
    spec = NodeSpec(0, cluster, node, "enrolled", ignored_checks=ignored)
    answer = await run("kubefort-agent", "preflight", stdin=document.encode(spec))
    checks = document.decode(answer.stdout.encode(), tuple[Check, ...], "the output of `kubefort-agent preflight`")
    if errors := [each for each in checks if each.severity == "error"]:
        lines = (f"  [{each.name}] {each.message}" + (f"\n    {each.hint}" if each.hint else "") for each in errors)
        raise Refused(
            "\n".join((f"preflight checks failed on {node.name}:", *lines)),
            "fix the errors, or pass --ignore-preflight-errors; nothing was downloaded or changed",
        )
