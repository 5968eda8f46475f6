"""Check that Kubefort's keys can be added to containerd's configuration without losing a setting of the owner."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import NodeSpec
from kubefort.model.hosts.status import Check

from kubefort_agent.core.components import host_files
from kubefort_agent.core.components.bundled_runtime import from_bundle, planned_facts
from kubefort_agent.core.components.component import Context
from kubefort_agent.core.components.runtime import containerd_needs
from kubefort_agent.core.resources import containerd_plan
from kubefort_agent.core.resources.containerd_merge import hosts_files, legacy_registries
from kubefort_agent.core.resources.containerd_plan import ContainerdPlan
from kubefort_agent.core.resources.host_files import OperatorFile
from kubefort_agent.core.resources.pod_mtu import CNI_CONFIG
from kubefort_agent.system import Host, facts
from kubefort_agent.system.config_edits import changed_keys, get, local, read

NAME = "ContainerdConfig"


async def configuration(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that containerd accepts its configuration with Kubefort's keys (ContainerdConfig)."""
    pause = next((artifact.ref for artifact in spec.artifacts if artifact.name == "pause"), "registry.k8s.io/pause")
    known = planned_facts(spec, await facts.gather(host.root))
    try:
        installed = await host.containerd.version()
        version = known.containerd_version if "containerd" in from_bundle(spec, known.runtime) else installed
        planned = containerd_plan.plan(host.root, containerd_needs(Context(spec, known), pause), version)
        await containerd_plan.validate(planned if version == installed else replace(planned, binary=""))
    except InvalidInput as error:
        return [Check(NAME, "error", error.message, error.hint)]
    except OSError as error:
        return [Check(NAME, "error", f"cannot read containerd's configuration: {error}")]
    hint = "move the drop-in's settings into containerd's main configuration file"
    found = [Check(NAME, "warning", message, hint) for message in overriding_drop_ins(planned)]
    for message in unusable_registries(planned, spec):
        hint = "replace registry.mirrors and registry.configs.*.tls by these files, or by `registries` in cluster.yaml:"
        found.append(Check(NAME, "error", message, "\n".join((hint, *hosts_files(planned.wanted)))))
    for document, _ in planned.changed:
        directory = local(host.root, document.path).parent
        if directory.is_dir() and not os.access(directory, os.W_OK):
            message = f"cannot change {document.path}: its directory is read-only"
            found.append(Check(NAME, "error", message, "\n".join(("set these keys yourself:", *planned.differences))))
    return found


def unusable_registries(planned: ContainerdPlan, spec: NodeSpec) -> Iterator[str]:
    """Yield a message if the owner's deprecated registry settings keep containerd from reading the cluster's."""
    if spec.cluster.registries and (legacy := legacy_registries(planned.wanted)):
        path = planned.wanted.sources(("registry",))[-1].path
        yield (
            f"{path} has deprecated mirrors or TLS settings for {', '.join(legacy)}, "
            "with which containerd cannot use the cluster's `registries`"
        )


def overriding_drop_ins(planned: ContainerdPlan) -> Iterator[str]:
    """Yield a message for each imported file that hides other files or contradicts Kubefort's keys."""
    owners = planned.owners
    main = owners.documents[0]
    for found, wanted in zip(owners.documents[1:], planned.wanted.documents[1:], strict=True):
        replaced = [key[-1] for key in changed_keys(found.data, wanted.data) if get(found.data, key) is not None]
        if owners.release < (2, 0) and found in owners.effective:
            hidden = dict.fromkeys(each.path for each in (main, *owners.with_section[:-1]))
            yield (
                f"{found.path} replaces all CRI settings of {', '.join(hidden)}, as imports do before containerd 2.0; "
                "Kubefort keeps its keys in that drop-in"
            )
        elif owners.is_mixed and found.version not in (0, main.version):
            yield (
                f"{found.path} has version {found.version} and {main.path} has version {main.version}, "
                "so containerd may ignore CRI settings of version 2"
            )
        elif replaced:
            yield f"{found.path} sets {', '.join(replaced)}, which Kubefort changes in that drop-in"


async def other_networks(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that no CNI configuration precedes the routed network's: containerd uses only the first (CNIConfig)."""
    names = sorted(each.name for each in host.path(CNI_CONFIG.parent).glob("*"))
    first = [name for name in names if name < CNI_CONFIG.name and name.endswith((".conf", ".conflist", ".json"))]
    if spec.cluster.pod_network != "routed" or not first:
        return []
    path = CNI_CONFIG.parent / first[0]
    message = f"pods would use the network in {path} instead of the cluster's pod network"
    # On a member, the operator has added the file on purpose, as Multus does.
    return [Check("CNIConfig", "warning" if spec.reaches("prepared") else "error", message, f"mv {path} {path}.off")]


async def registry_files(host: Host, spec: NodeSpec) -> list[Check]:
    """Check that the hosts.toml files for `registries` displace no settings of the owner (RegistryConfig)."""
    found = []
    for resource in host_files.resources(Context(spec, await facts.gather(host.root))):
        if not isinstance(resource, OperatorFile) or resource.parts[:1] != (host_files.HOSTS_HEADER,):
            continue
        text = read(host.root, str(resource.path))
        directory = resource.path.parent
        if text is None:  # containerd uses certificates in the directory only while there is no hosts.toml
            names = sorted(each.name for each in host.path(directory).glob("*") if each.suffix in (".crt", ".cert"))
        else:
            names = [] if text.startswith(host_files.HOSTS_HEADER.encode()) else [resource.path.name]
        if names:
            message = f"`registries` in cluster.yaml would take the place of {', '.join(names)} in {directory}"
            hint = f"add those settings to cluster.yaml and move the files away, or remove {directory.name} from it"
            found.append(Check("RegistryConfig", "warning" if spec.reaches("prepared") else "error", message, hint))
    return found


CHECKS = {"CNIConfig": other_networks, NAME: configuration, "RegistryConfig": registry_files}
