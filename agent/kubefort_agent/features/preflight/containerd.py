"""Check that Kubefort's keys can be added to containerd's configuration without losing a setting of the owner."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check
from kubefort.system import file_status

from kubefort_agent.core.components import host_files
from kubefort_agent.core.components.bundled_runtime import from_bundle, planned_facts
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.runtime import containerd_needs
from kubefort_agent.core.resources import containerd_plan
from kubefort_agent.core.resources.containerd_merge import hosts_files, legacy_registries
from kubefort_agent.core.resources.containerd_plan import ContainerdPlan
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.pod_mtu import CNI_CONFIG
from kubefort_agent.system import Host, facts, header
from kubefort_agent.system.config_edits import changed_keys, get, local, read

NAME = "ContainerdConfig"


async def configuration(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd accepts its configuration with Kubefort's keys (ContainerdConfig)."""
    pause_images = [artifact.ref for artifact in spec.artifacts if artifact.name == "pause"]
    pause_image = pause_images[0] if pause_images else "registry.k8s.io/pause"
    host_facts = planned_facts(spec, await facts.gather(host.root))
    try:
        installed_version = await host.containerd.version()
        is_from_bundle = "containerd" in from_bundle(spec, host_facts.runtime)
        version = host_facts.containerd_version if is_from_bundle else installed_version
        needs = containerd_needs(Context(spec, host_facts), pause_image)
        planned = containerd_plan.plan(host.root, needs, version)
        # The installed binary cannot judge a configuration for another version, so leave it out then.
        await containerd_plan.validate(planned if version == installed_version else replace(planned, binary=""))
    except InvalidInput as error:
        return [Check(NAME, "error", error.message, error.hint)]
    except OSError as error:
        return [Check(NAME, "error", f"cannot read containerd's configuration: {error}")]
    return _check_plan(host, spec, planned)


def _check_plan(host: Host, spec: NodeSpec, planned: ContainerdPlan) -> list[Check]:
    """Report the owner's settings that are in the way of a valid plan, and the files that cannot be written."""
    hint = "move the drop-in's settings into containerd's main configuration file"
    checks = [Check(NAME, "warning", message, hint) for message in overriding_drop_ins(planned)]
    for message in unusable_registries(planned, spec):
        hint = "replace registry.mirrors and registry.configs.*.tls by these files, or by `registries` in cluster.yaml:"
        checks.append(Check(NAME, "error", message, "\n".join((hint, *hosts_files(planned.wanted)))))
    for document, _ in planned.changed:
        directory = local(host.root, document.path).parent
        if file_status.is_dir(directory) and not os.access(directory, os.W_OK):
            message = f"cannot change {document.path}: its directory is read-only"
            checks.append(Check(NAME, "error", message, "\n".join(("set these keys yourself:", *planned.differences))))
    return checks


def unusable_registries(planned: ContainerdPlan, spec: NodeSpec) -> Iterator[str]:
    """Yield a message if the owner's deprecated registry settings keep containerd from reading the cluster's."""
    if not spec.cluster.registries:
        return
    if legacy := legacy_registries(planned.wanted):
        path = planned.wanted.sources(("registry",))[-1].path
        yield (
            f"{path} has deprecated mirrors or TLS settings for {', '.join(legacy)}, "
            "with which containerd cannot use the cluster's `registries`"
        )


def overriding_drop_ins(planned: ContainerdPlan) -> Iterator[str]:
    """Yield a message for each imported file that hides other files or contradicts Kubefort's keys."""
    owner_config = planned.owners
    main, *drop_ins = owner_config.documents
    _, *edited_drop_ins = planned.wanted.documents
    for drop_in, edited in zip(drop_ins, edited_drop_ins, strict=True):
        changed = changed_keys(drop_in.data, edited.data)
        overwritten_names = [key[-1] for key in changed if get(drop_in.data, key) is not None]
        has_other_version = drop_in.version and drop_in.version != main.version
        if owner_config.release < (2, 0) and drop_in in owner_config.effective:
            # The last file with a CRI section wins, and hides the ones before it.
            hidden_files = (main, *owner_config.with_section[:-1])
            hidden_paths = ", ".join(dict.fromkeys(file.path for file in hidden_files))
            yield (
                f"{drop_in.path} replaces all CRI settings of {hidden_paths}, as imports do before containerd 2.0; "
                "Kubefort keeps its keys in that drop-in"
            )
        elif owner_config.is_mixed and has_other_version:
            yield (
                f"{drop_in.path} has version {drop_in.version} and {main.path} has version {main.version}, "
                "so containerd may ignore CRI settings of version 2"
            )
        elif overwritten_names:
            yield f"{drop_in.path} sets {', '.join(overwritten_names)}, which Kubefort changes in that drop-in"


async def other_networks(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no CNI configuration precedes the routed network's: containerd uses only the first (CNIConfig)."""
    names = sorted(file.name for file in host.path(CNI_CONFIG.parent).glob("*"))
    preceding = [name for name in names if name < CNI_CONFIG.name and name.endswith((".conf", ".conflist", ".json"))]
    if spec.cluster.pod_network != "routed" or not preceding:
        return []
    path = CNI_CONFIG.parent / preceding[0]
    message = f"pods would use the network in {path} instead of the cluster's pod network"
    # On a member, the operator has added the file on purpose, as Multus does.
    return [Check("CNIConfig", "warning" if spec.reaches("prepared") else "error", message, f"mv {path} {path}.off")]


async def registry_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the hosts.toml files for `registries` displace no settings of the owner (RegistryConfig)."""
    checks = []
    for resource in host_files.resources(Context(spec, await facts.gather(host.root))):
        # Kubefort's hosts.toml files begin with this header.
        if not isinstance(resource, OperatorFile) or resource.parts[:1] != (host_files.HOSTS_HEADER,):
            continue
        if displaced := _displaced_files(host, resource.path):
            directory = resource.path.parent
            message = f"`registries` in cluster.yaml would take the place of {', '.join(displaced)} in {directory}"
            hint = f"add those settings to cluster.yaml and move the files away, or remove {directory.name} from it"
            checks.append(Check("RegistryConfig", "warning" if spec.reaches("prepared") else "error", message, hint))
    return checks


def _displaced_files(host: Host, hosts_toml: Path) -> list[str]:
    """Return the names of the owner's files that would lose their effect if Kubefort wrote `hosts_toml`."""
    content = read(host.root, str(hosts_toml))
    if content is None:
        # containerd uses the certificates in the directory only while there is no hosts.toml.
        files = host.path(hosts_toml.parent).glob("*")
        return sorted(file.name for file in files if file.suffix in (".crt", ".cert"))
    is_written_by_kubefort = header.removed(hosts_toml, content).startswith(host_files.HOSTS_HEADER.encode())
    return [] if is_written_by_kubefort else [hosts_toml.name]


CHECKS = {"CNIConfig": other_networks, NAME: configuration, "RegistryConfig": registry_files}
