"""Add the keys that Kubernetes needs to the owner's containerd configuration. The functions do no I/O."""

import copy
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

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

_SHOWN_KEYS = {
    "version",
    "imports",
    "disabled_plugins",
    "sandbox_image",
    "sandbox",
    "runtime_type",
    "SystemdCgroup",
    "systemd_cgroup",
    "bin_dir",
    "bin_dirs",
    "conf_dir",
    "config_path",
    "enable_selinux",
    "restrict_oom_score_adj",
    *SYNC_PULLS,
}
"""The keys whose values a diff shows. The value of any other key may be a credential."""


class MirrorLogin(NamedTuple):
    """The credentials for a registry mirror."""

    host: str
    username: str
    password_file: str


@dataclass(frozen=True)
class ContainerdRequirements:
    """What a host needs from containerd.

    Attributes:
        cni_bin_dir: The directory of the pod network's plugins.
        own_network: Whether Kubefort installs the pod network, and so decides where its configuration is.
        oom_restricted: See HostFacts.
        mirror_logins: One for each mirror that has credentials.
    """

    sandbox_image: str
    systemd_cgroup: bool
    cni_bin_dir: str = CNI_PLUGINS
    own_network: bool = True
    oom_restricted: bool = False
    selinux: bool = False
    mirror_logins: tuple[MirrorLogin, ...] = ()


@dataclass(frozen=True)
class MergeContext:
    """What `merge` needs to know about the host, besides the owner's configuration.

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


def merge(
    owners_config: LoadedContainerdConfig, needs: ContainerdRequirements, context: MergeContext
) -> LoadedContainerdConfig:
    """Return a copy of the owner's configuration with Kubefort's keys, each in the file that decides its value."""
    config = LoadedContainerdConfig(copy.deepcopy(owners_config.documents), owners_config.release)
    for document in config.documents:
        _enable_cri(document)
    _upgrade_format_version(config, context.main.version)
    _set_cri_key(config, ("sandbox_image",), needs.sandbox_image)
    _configure_runtimes(config, systemd_cgroup=needs.systemd_cgroup)
    _configure_cni(config, needs, context.plugin_directories)
    if not config.value(CONFIG_PATH) and not legacy_registries(config):
        _set_cri_key(config, CONFIG_PATH, CERTS)
    _add_mirror_logins(config, needs, context.passwords)
    _enable_synced_pulls(config, verifies_images=context.verifies_images)
    if needs.selinux:
        _set_cri_key(config, ("enable_selinux",), value=True)
    if needs.oom_restricted:
        _set_cri_key(config, ("restrict_oom_score_adj",), value=True)

    # The main file keeps the imports that it has on disk, including one that Kubefort has added earlier.
    main = config.documents[0]
    main_is_changed = main.data != owners_config.documents[0].data
    if context.main.data.get("imports"):
        main.data["imports"] = context.main.data["imports"]
    elif context.import_drop_ins and main_is_changed:  # the import alone is no reason to change the file
        main.data["imports"] = [f"{DROP_INS}/*.toml"]
    return config


def _set_cri_key(config: LoadedContainerdConfig, setting: Key, value: object, *, next_to: Key | None = None) -> None:
    """Set a setting of the CRI plugin, in the last file that already has it.

    A new setting goes into the first file that has the table `next_to`, or else into the first effective file.
    """
    if files_with_setting := config.sources(setting):
        document = files_with_setting[-1]
    elif next_to is not None and config.sources(next_to):
        document = config.sources(next_to)[0]
    else:
        document = config.effective[0]
    put(document.data, config.key(document, setting), value)


def _enable_cri(document: ContainerdConfigFile) -> None:
    """Take the CRI plugins out of `disabled_plugins`, and remove that key if no other plugin is left in it."""
    disabled = document.data.get("disabled_plugins")
    if not isinstance(disabled, list):
        return
    still_disabled = [plugin for plugin in disabled if plugin not in ("cri", CRI, RUNTIME, IMAGES)]
    if still_disabled != disabled:
        put(document.data, ("disabled_plugins",), still_disabled or None)


def _upgrade_format_version(config: LoadedContainerdConfig, version_on_disk: int) -> None:
    """Give the main file format version 2 or 3 if it has version 1, whose CRI settings containerd 2 ignores.

    Before containerd 2.0, this is done only if it renames none of the owner's keys. `version_on_disk` is the version
    that the main file has now, which Kubefort may have chosen earlier.
    """
    main, *imported = config.documents
    if main.version >= 2:
        return
    if config.release < (2, 0):
        if not any(_has_version_1_plugin_names(document) for document in config.documents):
            main.data["version"] = 2
        return
    convert_version_1(main.data)
    cri_sections = [name for name in (RUNTIME, IMAGES, CRI) if get(main.data, ("plugins", name))]
    imported_version = max((document.version for document in imported), default=0)
    if cri_sections == [CRI]:
        version = 2
    elif cri_sections:  # the sections RUNTIME and IMAGES exist only in version 3
        version = 3
    elif imported_version >= 2:
        version = imported_version
    elif version_on_disk >= 2:  # keep it after an upgrade of containerd, so that no second restart is needed
        version = version_on_disk
    else:
        version = 3
    main.data["version"] = version


def _has_version_1_plugin_names(document: ContainerdConfigFile) -> bool:
    if document.version >= 2:
        return False
    return any(document.data.get(key) for key in ("plugins", "disabled_plugins", "required_plugins"))


def _configure_runtimes(config: LoadedContainerdConfig, *, systemd_cgroup: bool) -> None:
    """Define runc, and give every runtime that uses runc's shim the cgroup driver of kubelet."""
    default_runtime = config.value(("containerd", "default_runtime_name")) or "runc"
    # A runtimes table in a file replaces the built-in one, so runc must be defined explicitly.
    runc_table = (*RUNTIMES, "runc")
    if not config.value((*runc_table, "runtime_type")):
        next_to = RUNTIMES if config.is_mixed else runc_table
        _set_cri_key(config, (*runc_table, "runtime_type"), RUNC, next_to=next_to)
    for name in config.names(RUNTIMES):
        runtime_table = (*RUNTIMES, name)
        runtime_type = str(config.value((*runtime_table, "runtime_type")))
        if not runtime_type.startswith("io.containerd.runc."):
            continue
        cgroup_option = (*runtime_table, "options", "SystemdCgroup")
        # A missing option means false, except in the default runtime: containerd 2 then tells kubelet to use systemd.
        if systemd_cgroup or name == default_runtime or config.value(cgroup_option):
            _set_cri_key(config, cgroup_option, systemd_cgroup, next_to=runtime_table)
    # containerd's old setting "systemd_cgroup" (not the parameter) belongs to the removed runtime
    # io.containerd.runtime.v1.linux. With any other runtime, it keeps the CRI plugin from loading.
    if config.value(("systemd_cgroup",)) and config.value((*RUNTIMES, default_runtime, "runtime_type")) == RUNC:
        _set_cri_key(config, ("systemd_cgroup",), value=False)


def _add_mirror_logins(
    config: LoadedContainerdConfig, needs: ContainerdRequirements, passwords: Mapping[str, str]
) -> None:
    """Add the credentials of registry mirrors to the configuration, for containerd before 2.1.

    These releases do not send the header from hosts.toml to a mirror's token server. Later releases do
    (containerd#11092), and will remove these keys.
    """
    if config.release >= (2, 1):
        return
    for login in needs.mirror_logins:
        if login.password_file in passwords:
            auth_table = ("registry", "configs", login.host, "auth")
            _set_cri_key(config, (*auth_table, "username"), login.username)
            _set_cri_key(config, (*auth_table, "password"), passwords[login.password_file])


def _enable_synced_pulls(config: LoadedContainerdConfig, *, verifies_images: bool) -> None:
    """Set SYNC_PULLS, so that each image layer is on disk before a pod starts from it, unless the owner has set it.

    containerd 1.7.0 to 1.7.13 ignore the key. The diff service's `sync_fs` is no alternative, because the transfer
    service bypasses it.
    """
    if config.release < (1, 7) or _is_set_by_hand(config, SYNC_PULLS):
        return
    # From 2.1, pulls go through the transfer service, which cannot sync, so SYNC_PULLS turns that service off.
    # Keep the service if the owner has chosen it, or has image verifiers, which only it runs.
    uses_transfer_service = config.release >= (2, 1) and not config.value(LOCAL_PULLS)
    if uses_transfer_service and (verifies_images or _owner_chose_transfer_service(config)):
        return
    _set_cri_key(config, SYNC_PULLS, value=True)


def _owner_chose_transfer_service(config: LoadedContainerdConfig) -> bool:
    """Return whether the owner has set LOCAL_PULLS to false, which selects the transfer service."""
    return not config.value(LOCAL_PULLS) and _is_set_by_hand(config, LOCAL_PULLS)


def _is_set_by_hand(config: LoadedContainerdConfig, setting: Key) -> bool:
    """Return whether the owner has set a key of the image service, and not just saved `containerd config default`.

    That output lists every key, including STATS_PERIOD, which hardly anyone sets by hand.
    """
    files_with_setting = config.sources(setting)
    if not files_with_setting:
        return False
    saved_defaults = config.sources(STATS_PERIOD)
    return files_with_setting[-1] not in saved_defaults


def plugin_directories(config: LoadedContainerdConfig) -> list[str]:
    """Return the directories of CNI plugins that the configuration names."""
    directories = [config.value(BIN_DIR)]
    if config.release >= (2, 1):
        bin_dirs = config.value(BIN_DIRS)
        if isinstance(bin_dirs, list):
            directories += bin_dirs
    return [directory for directory in directories if directory and isinstance(directory, str)]


def _configure_cni(
    config: LoadedContainerdConfig, needs: ContainerdRequirements, distribution_directories: Sequence[str]
) -> None:
    """Make containerd find the configuration and the plugins of the pod network."""
    if needs.own_network and config.value(("cni", "conf_dir")) not in (None, CNI_CONFIGURATIONS):
        _set_cri_key(config, ("cni", "conf_dir"), CNI_CONFIGURATIONS)

    current_directories = plugin_directories(config)
    wanted_directories = list(current_directories)
    if needs.cni_bin_dir not in wanted_directories:
        wanted_directories.insert(0, needs.cni_bin_dir)
    if needs.cni_bin_dir == CNI_PLUGINS:
        wanted_directories += [path for path in distribution_directories if path not in wanted_directories]
    if wanted_directories == current_directories:
        return

    if config.release < (2, 1):
        # These releases search only one directory. PluginLinks adds the plugins of the others to it.
        _set_cri_key(config, BIN_DIR, needs.cni_bin_dir)
        return
    # Remove `bin_dir`, because containerd rejects it together with `bin_dirs`.
    for document in config.sources(BIN_DIR):
        bin_dir_key = config.key(document, BIN_DIR)
        if get(document.data, bin_dir_key):
            put(document.data, bin_dir_key, None)
    _set_cri_key(config, BIN_DIRS, wanted_directories)


def legacy_registries(config: LoadedContainerdConfig) -> list[str]:
    """Return the registries whose deprecated settings containerd rejects together with `config_path`."""
    configured_registries = config.names(("registry", "configs"))
    with_tls = [
        name for name in configured_registries if config.value(("registry", "configs", name, "tls")) is not None
    ]
    return list(dict.fromkeys([*config.names(("registry", "mirrors")), *with_tls]))


def hosts_files(config: LoadedContainerdConfig) -> Iterator[str]:
    """Yield the lines of the hosts.toml files that replace the deprecated settings, without credentials."""
    for registry in legacy_registries(config):
        directory = "_default" if registry == "*" else registry
        yield f"# {CERTS}/{directory}/hosts.toml"
        endpoints = config.value(("registry", "mirrors", registry, "endpoint"))
        if isinstance(endpoints, list):
            for endpoint in endpoints:
                url_without_credentials = re.sub(r"//[^/]*@", "//", str(endpoint))
                yield f"[host.{json.dumps(url_without_credentials)}]"
                yield '  capabilities = ["pull", "resolve"]'
        if tls_settings := _convert_tls_settings(config, registry):
            yield f'[host."https://{registry}"]'
            for key, value in tls_settings.items():
                yield f"  {key} = {json.dumps(value)}"


def _convert_tls_settings(config: LoadedContainerdConfig, registry: str) -> dict[str, object]:
    """Return the deprecated TLS settings of a registry, with the keys that hosts.toml has for them."""
    tls_table = ("registry", "configs", registry, "tls")
    settings: dict[str, object] = {}
    if ca_file := config.value((*tls_table, "ca_file")):
        settings["ca"] = ca_file
    if skip_verify := config.value((*tls_table, "insecure_skip_verify")):
        settings["skip_verify"] = skip_verify
    if cert_file := config.value((*tls_table, "cert_file")):
        key_file = config.value((*tls_table, "key_file")) or ""
        settings["client"] = [[cert_file, key_file]]
    return settings


def conflicts(config: LoadedContainerdConfig) -> Iterator[str]:
    """Describe each mistake in the configuration that lets containerd start, but not its CRI plugin."""
    for document in config.documents:
        if document.version >= 3 and config.release < (2, 0):
            yield f"{document.path} has version {document.version}, which requires containerd 2"
    default_runtime_key = ("containerd", "default_runtime_name")
    default_runtime = config.value(default_runtime_key)
    if default_runtime and default_runtime not in config.names(RUNTIMES):
        path = config.sources(default_runtime_key)[-1].path
        yield f"{path} names the default runtime {default_runtime}, which is not defined"
    legacy = legacy_registries(config)
    if legacy and config.value(CONFIG_PATH):
        path = config.sources(CONFIG_PATH)[-1].path
        yield f"{path} sets registry.config_path, which excludes the mirrors and TLS settings of {', '.join(legacy)}"


def differences(on_disk: ContainerdConfigFile, wanted: ContainerdConfigFile) -> Iterator[str]:
    """Yield a line for each key that differs. Values are shown only for _SHOWN_KEYS."""
    for key in changed_keys(on_disk.data, wanted.data):
        show_value = key[-1] in _SHOWN_KEYS
        actual = _describe_value(get(on_disk.data, key), show_value=show_value)
        expected = _describe_value(get(wanted.data, key), show_value=show_value)
        yield f"{wanted.path}: {_format_toml_key(key)} is {actual}, expected {expected}"


def _format_toml_key(key: Key) -> str:
    """Return a dotted key, with quotes around the parts that need them."""
    return ".".join(part if re.fullmatch(r"[\w-]+", part) else json.dumps(part) for part in key)


def _describe_value(value: object, *, show_value: bool) -> str:
    if value is None:
        return "not set"
    if not show_value:
        return "set"
    return json.dumps(value, default=str)
