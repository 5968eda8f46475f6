"""Stop `kfctl init` before it changes the host if the new cluster could not enforce network policies."""

from kubefort import findings
from kubefort.errors import InvalidInput, Refused
from kubefort.model.hosts.spec import Node, NodeSpec
from kubefort.model.network import policies
from kubefort.model.releases.bundle import read_manifest
from kubefort.model.settings.cluster import CONTROL_PLANE
from kubefort.model.versions import DEFAULT, pinned
from msgspec.structs import replace

from kfctl.actions.setup import init
from kfctl.actions.setup.init_config import InitOptions, choose_version
from kfctl.local import disks, this_host
from kfctl.local.enrolment import enrolled


async def require_policy_support(options: InitOptions, *, dry_run: bool) -> None:
    """Raise Refused if the given bundle lacks the enforcer's image, or this host's kernel cannot run the enforcer.

    A dry run needs no root, and runs no preflight check. A download has the image, and checks the host first.
    """
    if not options.bundles:
        return
    if not dry_run:
        this_host.require_root("init")
        disks.require_data()  # without its disk, the host would seem new
        if enrolled() is not None:  # a second run continues with the settings of the first
            return
    file, host = init.read_cluster_file(options, note=lambda _: None)  # `init` prints the warnings
    if (options.network_policies or file.network_policies) != "enforced":
        return
    _require_image(options, options.kubernetes_version or file.kubernetes_version)
    if dry_run:
        return

    cluster = replace(file.cluster(), kubernetes_version=pinned(DEFAULT), network_policies="enforced")
    node = Node(host, await init.own_address(options, file, host), CONTROL_PLANE)
    spec = NodeSpec(generation=0, cluster=cluster, node=node, stage="enrolled", ignored_checks=options.ignored)
    for check in await init.run_agent_preflight(spec):
        if check.name == policies.KERNEL_CHECK and check.severity == "error":
            description = findings.describe(check, host, "\n    ")
            raise Refused(f"preflight checks failed on {host}:\n  {description}", "nothing was changed")


def _require_image(options: InitOptions, requested_version: str) -> None:
    """Check the bundle that the cluster will use, if it is among the given ones."""
    directories = {read_manifest(directory).kubernetes_version: directory for directory in options.bundles}
    try:
        version = choose_version(requested_version, list(directories))
    except InvalidInput:
        return  # it is downloaded, or the coordinator has it
    manifest = read_manifest(directories[version])
    images = [artifact.name for artifact in manifest.artifacts if artifact.kind == "image"]
    policies.require_image(version, images, directories[version])
