"""Add the keys that Kubernetes needs to the owner's containerd configuration. The functions do no I/O."""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kubefort_agent.system.config_edits import Key, changed_keys, get, put
from kubefort_agent.system.config_formats import convert_version_1
from kubefort_agent.system.runtimes.containerd_config import (
    CERTS,
    CONFIG_PATH,
    CRI,
    DROP_INS,
    IMAGES,
    LOCAL_PULLS,
    RUNTIME,
    STATS_PERIOD,
    SYNC_PULLS,
    ContainerdConfigFile,
    LoadedContainerdConfig,
)

CNI_CONFIGURATIONS = "/etc/cni/net.d"
CNI_PLUGINS = "/opt/cni/bin"
"""Where flannel, Calico and Cilium install their plugins, regardless of the distribution's plugin directory."""

RUNC = "io.containerd.runc.v2"
RUNTIMES: Key = ("containerd", "runtimes")
BIN_DIR: Key = ("cni", "bin_dir")
BIN_DIRS: Key = ("cni", "bin_dirs")

_SHOWN = {
    *("version", "imports", "disabled_plugins", "sandbox_image", "sandbox", "runtime_type", "SystemdCgroup"),
    *("systemd_cgroup", "bin_dir", "bin_dirs", "conf_dir", "config_path", "enable_selinux", "restrict_oom_score_adj"),
    *SYNC_PULLS,
}


@dataclass(frozen=True)
class ContainerdRequirements:
    """What a host needs from containerd.

    Attributes:
        cni_bin_dir: The directory of the pod network's plugins.
        own_network: Whether Kubefort installs the pod network, and so decides where its configuration is.
        oom_restricted: See HostFacts.
        mirror_logins: (host, user name, file with the password) for each mirror that has credentials.
    """

    sandbox_image: str
    systemd_cgroup: bool
    cni_bin_dir: str = CNI_PLUGINS
    own_network: bool = True
    oom_restricted: bool = False
    selinux: bool = False
    mirror_logins: tuple[tuple[str, str, str], ...] = ()


@dataclass(frozen=True)
class Surroundings:
    """What the host has outside the configuration.

    Attributes:
        plugin_directories: The distribution's directories of CNI plugins.
        main: The main file as it is now, with the keys that Kubefort has added earlier.
        import_drop_ins: Whether DROP_INS can be imported without activating a file that the owner does not use.
        passwords: The content of the password files that the host has fetched, by path.
        verifies_images: Whether the owner has installed a binary for containerd's image verifier.
    """

    plugin_directories: Sequence[str]
    main: ContainerdConfigFile
    import_drop_ins: bool
    passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    verifies_images: bool = False


def merge(owners: LoadedContainerdConfig, needs: ContainerdRequirements, host: Surroundings) -> LoadedContainerdConfig:
    """Return the configuration with Kubefort's keys. Each key is set in the file that decides its value."""
    config = LoadedContainerdConfig(copy.deepcopy(owners.documents), owners.release)
    main = config.documents[0]
    for document in config.documents:
        _enable_cri(document)
    _choose_version(config, host.main.version)
    _set(config, ("sandbox_image",), needs.sandbox_image)
    _runtimes(config, needs.systemd_cgroup)
    _cni(config, needs, host.plugin_directories)
    if not config.value(CONFIG_PATH) and not legacy_registries(config):
        _set(config, CONFIG_PATH, CERTS)
    _mirror_logins(config, needs, host.passwords)
    _sync_pulls(config, host.verifies_images)
    if needs.selinux:
        _set(config, ("enable_selinux",), True)
    if needs.oom_restricted:
        _set(config, ("restrict_oom_score_adj",), True)
    if host.main.data.get("imports"):
        main.data["imports"] = host.main.data["imports"]
    elif host.import_drop_ins and main.data != owners.documents[0].data:  # alone, this is no reason for a change
        main.data["imports"] = [f"{DROP_INS}/*.toml"]
    return config


def _set(config: LoadedContainerdConfig, setting: Key, value: object, next_to: Key = ()) -> None:
    """Set a CRI setting. A new key goes into the file with the table `next_to`, or into the first effective file."""
    document = (config.sources(setting)[-1:] or (next_to and config.sources(next_to)) or config.effective)[0]
    put(document.data, config.key(document, setting), value)


def _enable_cri(document: ContainerdConfigFile) -> None:
    disabled = document.data.get("disabled_plugins")
    if isinstance(disabled, list):
        kept = [each for each in disabled if each not in ("cri", CRI, RUNTIME, IMAGES)]
        if kept != disabled:
            put(document.data, ("disabled_plugins",), kept or None)


def _choose_version(config: LoadedContainerdConfig, present: int) -> None:
    """Give the main file version 2 or 3 if it has version 1, whose CRI settings containerd 2 ignores.

    Before containerd 2.0, this is done only if it renames none of the owner's keys.
    """
    main, *imported = config.documents
    if main.version >= 2:
        return
    if config.release < (2, 0):
        names = ("plugins", "disabled_plugins", "required_plugins")
        if not any(document.data.get(name) for document in config.documents if document.version < 2 for name in names):
            main.data["version"] = 2
        return
    convert_version_1(main.data)
    sections = [name for name in (RUNTIME, IMAGES, CRI) if get(main.data, ("plugins", name))]
    if sections:
        main.data["version"] = 2 if sections == [CRI] else 3
    else:  # follow the drop-ins, or keep the version from before an upgrade, so that no second restart is needed
        candidates = (max((each.version for each in imported), default=0), present, 3)
        main.data["version"] = next(candidate for candidate in candidates if candidate >= 2)


def _runtimes(config: LoadedContainerdConfig, systemd: bool) -> None:
    """Define runc, and give every runtime that uses runc's shim the cgroup driver of kubelet."""
    default = config.value(("containerd", "default_runtime_name")) or "runc"
    if not config.value((*RUNTIMES, "runc", "runtime_type")):  # a runtimes table replaces the built-in one
        next_to = RUNTIMES if config.is_mixed else (*RUNTIMES, "runc")
        _set(config, (*RUNTIMES, "runc", "runtime_type"), RUNC, next_to)
    for name in config.names(RUNTIMES):
        option = (*RUNTIMES, name, "options", "SystemdCgroup")
        uses_runc = str(config.value((*RUNTIMES, name, "runtime_type"))).startswith("io.containerd.runc.")
        # containerd 2 tells kubelet to use systemd if the option is missing from the default runtime.
        if uses_runc and (systemd or name == default or config.value(option)):
            _set(config, option, systemd, next_to=(*RUNTIMES, name))
    # With this key, the CRI plugin loads only for the removed runtime io.containerd.runtime.v1.linux.
    if config.value(("systemd_cgroup",)) and config.value((*RUNTIMES, default, "runtime_type")) == RUNC:
        _set(config, ("systemd_cgroup",), False)


def _mirror_logins(config: LoadedContainerdConfig, needs: ContainerdRequirements, passwords: Mapping[str, str]) -> None:
    """Let containerd before 2.1 log in to a mirror's token server, to which it sends no header from hosts.toml.

    Later releases do (containerd#11092), and will remove these keys.
    """
    for mirror, username, file in needs.mirror_logins if config.release < (2, 1) else ():
        if file in passwords:
            _set(config, ("registry", "configs", mirror, "auth", "username"), username)
            _set(config, ("registry", "configs", mirror, "auth", "password"), passwords[file])


def _sync_pulls(config: LoadedContainerdConfig, verifies_images: bool) -> None:
    """Have each layer synced to disk before a pod can start from it, unless the owner has decided otherwise.

    containerd 1.7.0 to 1.7.13 ignore the key. From 2.1, it makes the CRI plugin pull without the transfer service,
    which cannot sync, and which alone runs image verifiers. The diff service's `sync_fs` would not help: the transfer
    service bypasses it.
    """
    transfers = config.release >= (2, 1) and not config.value(LOCAL_PULLS)
    must_transfer = transfers and (verifies_images or _is_chosen(config, LOCAL_PULLS))
    if config.release >= (1, 7) and not must_transfer and not _is_chosen(config, SYNC_PULLS):
        _set(config, SYNC_PULLS, True)


def _is_chosen(config: LoadedContainerdConfig, setting: Key) -> bool:
    """Return whether the owner has set a key of the image service, and not just saved `containerd config default`.

    That output lists every key, including STATS_PERIOD, which hardly anyone sets by hand.
    """
    return any(source not in config.sources(STATS_PERIOD) for source in config.sources(setting)[-1:])


def plugin_directories(config: LoadedContainerdConfig) -> list[str]:
    """Return the directories of CNI plugins that the configuration names."""
    several = config.value(BIN_DIRS) if config.release >= (2, 1) else None
    listed = [config.value(BIN_DIR), *(several if isinstance(several, list) else ())]
    return [each for each in listed if each and isinstance(each, str)]


def _cni(config: LoadedContainerdConfig, needs: ContainerdRequirements, distributions: Sequence[str]) -> None:
    if needs.own_network and config.value(("cni", "conf_dir")) not in (None, CNI_CONFIGURATIONS):
        _set(config, ("cni", "conf_dir"), CNI_CONFIGURATIONS)
    listed = plugin_directories(config)
    wanted = [*([] if needs.cni_bin_dir in listed else [needs.cni_bin_dir]), *listed]
    wanted += [
        distribution
        for distribution in distributions
        if distribution not in wanted and needs.cni_bin_dir == CNI_PLUGINS
    ]
    if wanted == listed:
        return
    if config.release < (2, 1):  # only one directory is searched; PluginLinks adds the plugins of the others to it
        _set(config, BIN_DIR, needs.cni_bin_dir)
        return
    for document in config.sources(BIN_DIR):  # containerd rejects the two keys together
        if get(document.data, config.key(document, BIN_DIR)):
            put(document.data, config.key(document, BIN_DIR), None)
    _set(config, BIN_DIRS, wanted)


def legacy_registries(config: LoadedContainerdConfig) -> list[str]:
    """Return the registries whose deprecated settings containerd rejects together with `config_path`."""
    configs = config.names(("registry", "configs"))
    with_tls = [name for name in configs if config.value(("registry", "configs", name, "tls")) is not None]
    return list(dict.fromkeys([*config.names(("registry", "mirrors")), *with_tls]))


def hosts_files(config: LoadedContainerdConfig) -> Iterator[str]:
    """Yield the lines of the hosts.toml files that replace the deprecated settings, without credentials."""
    for name in legacy_registries(config):
        yield f"# {CERTS}/{'_default' if name == '*' else name}/hosts.toml"
        endpoints = config.value(("registry", "mirrors", name, "endpoint"))
        for endpoint in endpoints if isinstance(endpoints, list) else ():
            yield f"[host.{json.dumps(re.sub(r'//[^/]*@', '//', str(endpoint)))}]"
            yield '  capabilities = ["pull", "resolve"]'
        tls = ("registry", "configs", name, "tls")
        settings = {
            "ca": config.value((*tls, "ca_file")),
            "skip_verify": config.value((*tls, "insecure_skip_verify")),
            "client": (cert := config.value((*tls, "cert_file"))) and [[cert, config.value((*tls, "key_file")) or ""]],
        }
        if any(settings.values()):
            yield f'[host."https://{name}"]'
            yield from (f"  {key} = {json.dumps(value)}" for key, value in settings.items() if value)


def conflicts(config: LoadedContainerdConfig) -> Iterator[str]:
    """Yield the owner's mistakes with which containerd starts, but its CRI plugin does not."""
    for document in config.documents:
        if document.version >= 3 and config.release < (2, 0):
            yield f"{document.path} has version {document.version}, which requires containerd 2"
    setting = ("containerd", "default_runtime_name")
    if (default := config.value(setting)) and default not in config.names(RUNTIMES):
        yield f"{config.sources(setting)[-1].path} names the default runtime {default}, which is not defined"
    if config.value(CONFIG_PATH) and (legacy := legacy_registries(config)):
        path = config.sources(CONFIG_PATH)[-1].path
        yield f"{path} sets registry.config_path, which excludes the mirrors and TLS settings of {', '.join(legacy)}"


def differences(found: ContainerdConfigFile, wanted: ContainerdConfigFile) -> Iterator[str]:
    """Yield a line for each key that differs. Values are shown only for Kubefort's keys, never for a renamed one."""
    for key in changed_keys(found.data, wanted.data):
        name = ".".join(part if re.fullmatch(r"[\w-]+", part) else json.dumps(part) for part in key)
        before, after = (_show(get(each.data, key), key[-1] in _SHOWN) for each in (found, wanted))
        yield f"{wanted.path}: {name} is {before}, expected {after}"


def _show(value: object, shown: bool) -> str:
    return "not set" if value is None else json.dumps(value, default=str) if shown else "set"
