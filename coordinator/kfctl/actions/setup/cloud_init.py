"""Render cloud-init user data that installs Kubefort and joins the host.

cloud-init marks a once-per-instance module as done before it runs, and does not sync the files that it writes, so
`write_files` and `runcmd` do not survive a power cut. The user data therefore has only a `bootcmd`, which runs at every
boot. Until the host has joined, it writes the token to /run and a per-boot script, which cloud-init runs in its final
stage and whose failure `cloud-init status` reports.
"""

import re
import shlex
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kubefort.errors import InvalidInput
from kubefort.model.hosts.spec import Artifact
from kubefort.model.releases.release import read_release
from kubefort.system import paths

PLATFORMS = {
    "deb-x86_64": "_amd64.deb",
    "deb-aarch64": "_arm64.deb",
    "rpm-x86_64": ".x86_64.rpm",
    "rpm-aarch64": ".aarch64.rpm",
}
"""The package format and `uname -m` -> the ending of the package's file name."""

TOKEN_FILE = "/run/kubefort-join/token"  # noqa: S105 - a path
SCRIPT = "/var/lib/cloud/scripts/per-boot/kubefort-join"
JOINED = "/var/lib/cloud/instance/kubefort-joined"
DOWNLOADS = "/var/cache/kubefort-join"
MERGE = "list(append)+dict(no_replace,recurse_list)+str()"
"""Keeps the `bootcmd` of earlier parts. cloud-init merges each part by that part's own rules."""

_BOOT = f"""\
(
set -e
if [ -e {JOINED} ]; then rm -f {SCRIPT}; exit; fi
mkdir -p {Path(SCRIPT).parent}
umask 077
mkdir -p {Path(TOKEN_FILE).parent}
cat >{TOKEN_FILE} <<'END'
@TOKEN@
END
cat >{SCRIPT} <<'END'
@SCRIPT@END
chmod 700 {SCRIPT}
)
"""

_START = f"""\
#!/bin/sh
set -eu
umask 022
export PATH="$PATH:/usr/sbin:/usr/bin:/sbin:/bin"
[ -e {TOKEN_FILE} ] || exit 0
trap 'rm -f {TOKEN_FILE}' EXIT
say() {{ echo "kubefort: $*"; }}
fail() {{ say "error: $*" >&2; exit 1; }}
# Print the seconds until the token expires. A clock that is behind does not extend its lifetime.
left() {{
  s=$((@EXPIRES@ - $(date +%s)))
  echo $((s > @LIFETIME@ ? @LIFETIME@ : s < 1 ? 1 : s))
}}
# The coordinator refuses a host whose clock is wrong.
for _ in $(seq 30); do
  [ "$(timedatectl show -p NTP -p NTPSynchronized --value 2>/dev/null | xargs)" = "yes no" ] || break
  sleep 2
done
"""

_INSTALL = f"""\
install_deb() {{
  export DEBIAN_FRONTEND=noninteractive
  dpkg --configure -a || true
  apt-get -q update || true
  apt-get -q -y -o DPkg::Lock::Timeout=300 install --reinstall "$1"
}}
install_rpm() {{
  if rpm -q kubefort >/dev/null; then dnf -y reinstall "$1"; else dnf -y install "$1"; fi
}}
# The directory remains after an interrupted installation.
if [ -d {DOWNLOADS} ] || ! command -v kfctl >/dev/null; then
  if [ -e /etc/debian_version ]; then format=deb; else format=rpm; fi
  case $format-$(uname -m) in
@PACKAGES@
  *) fail "the user data has no $format package for $(uname -m); create it again with all packages of the release" ;;
  esac
  command -v curl >/dev/null || fail "curl is not installed; add it to the image, or to packages in the user data"
  mkdir -p {DOWNLOADS}
  sync
  url=@URL@/$name file={DOWNLOADS}/$name end=$(($(date +%s) + $(left)))
  say "downloading $url"
  until code=$(curl -fsSL --connect-timeout 10 --speed-limit 1000 --speed-time 60 --max-filesize "$size" \\
      -w '%{{http_code}}' -o "$file" "$url"); do
    case $?-$code in
    *-408 | *-429) ;;
    63-*) fail "$url is larger than the expected $size bytes" ;;
    60-* | 23-* | *-4??) fail "cannot download $url" ;;
    esac
    [ "$(date +%s)" -lt "$end" ] && [ "$(left)" -gt 1 ] || fail "cannot download $url, and the token has expired"
    say "waiting for $url"
    sleep 10
  done
  echo "$sum  $file" | sha256sum -c --status || {{ rm -f "$file"; fail "$url does not have the checksum $sum"; }}
  say "installing $name"
  tries=1
  until "install_$format" "$file"; do
    [ $((tries += 1)) -le 5 ] || fail "cannot install $name"
    sleep 15
  done
  sync
  rm -rf {DOWNLOADS}
  sync
fi
"""

_REQUIRE_KFCTL = 'command -v kfctl >/dev/null || fail "this image has no kfctl; create the user data with --packages"\n'

_AGENT_CERTIFICATE = paths.IDENTITY / "tls.crt"
_SET_HOSTNAME = (
    f"[ -e {_AGENT_CERTIFICATE} ] || hostnamectl set-hostname @PREFIX@-$(sha256sum </etc/machine-id | cut -c1-10)\n"
)

_JOIN = f"""\
wait=$(left)
# An enrolled host no longer needs the token.
if [ -e {_AGENT_CERTIFICATE} ] && [ "$wait" -lt 600 ]; then wait=600; fi
sync
@JOIN@ \\
  --token-file {TOKEN_FILE} --wait "${{wait}}s" --timeout "$((wait + 1200))s" ||
  fail "this host has not joined; fix the cause and reboot, or run kfctl join"
touch {JOINED}
sync
rm -f {SCRIPT}
"""


@dataclass(frozen=True)
class PackageSource:
    """The packages of one release: the URL of their directory, and a package for some of the PLATFORMS."""

    url: str
    version: str
    packages: Mapping[str, Artifact]


@dataclass(frozen=True)
class Join:
    """What the user data does.

    Attributes:
        address: The addresses of the coordinators, separated by commas.
        expires: The Unix time at which the token expires.
        source: The packages, or None if the hosts' image has Kubefort.
        hostname_prefix: If set, each host is named this prefix and a hash of its machine ID.
    """

    address: str
    token: str = field(repr=False)
    ca_cert_hash: str
    expires: float
    lifetime_s: float
    source: PackageSource | None
    hostname_prefix: str = ""
    ignored: tuple[str, ...] = ()


def read_source(directory: Path, url: str, keys: Sequence[str]) -> PackageSource:
    """Verify the release in `directory`, of which `url` serves a copy.

    Raises InvalidInput, or Refused if there are `keys` and none of them signed the release.
    """
    if not re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w.~%+=:,/-]*)?", url, re.ASCII):
        raise InvalidInput(
            "invalid --package-url (expected the http or https URL of a directory, without credentials or a query)",
            "pass a URL such as https://files.example.com/kubefort/0.1.0",
        )
    release = read_release(directory, keys)
    for package in release.packages:
        release.verify_package(package)
    packages_by_platform = {}
    for platform, ending in PLATFORMS.items():
        for package in release.packages:
            if package.name.endswith(ending):
                packages_by_platform[platform] = package
    if not packages_by_platform:
        raise InvalidInput(f"{directory} has no package for amd64 or arm64", "run `make packages` to build them")
    return PackageSource(url.rstrip("/"), release.version, packages_by_platform)


def script(join: Join) -> str:
    """Return the per-boot script. It does not contain the token."""
    command = ["kfctl", "join", join.address, "--ca-cert-hash", join.ca_cert_hash]
    if join.ignored:
        command.append(f"--ignore-preflight-errors={','.join(join.ignored)}")
    values = {
        "EXPIRES": str(int(join.expires)),
        "LIFETIME": str(int(join.lifetime_s)),
        "PREFIX": shlex.quote(join.hostname_prefix),
        "JOIN": shlex.join(command),
    }
    template = _START
    if join.source is None:
        template += _REQUIRE_KFCTL
    else:
        template += _INSTALL
        values["URL"] = shlex.quote(join.source.url)
        values["PACKAGES"] = "\n".join(
            f"  {platform}) name={shlex.quote(package.name)} size={package.size} sum={package.sha256} ;;"
            for platform, package in join.source.packages.items()
        )
    if join.hostname_prefix:
        template += _SET_HOSTNAME
    template += _JOIN
    return _fill(template, values)


def user_data(join: Join) -> str:
    """Return the #cloud-config document."""
    boot = _fill(_BOOT, {"TOKEN": join.token, "SCRIPT": script(join)})
    header = (
        "#cloud-config\n"
        "# Installs Kubefort and joins the cluster. Keep this file secret: it contains a join token.\n"
        "# In multi-part user data, a later part with a bootcmd needs this line too, or it replaces the one here.\n"
        f"merge_how: {MERGE}\n"
    )
    if join.hostname_prefix:
        header += "preserve_hostname: true\n"
    return f"{header}bootcmd:\n  - |\n{textwrap.indent(boot, '    ')}"


def _fill(template: str, values: Mapping[str, str]) -> str:
    """Replace each @NAME@ in `template` with its value."""
    return re.sub(r"@([A-Z]+)@", lambda match: values[match[1]], template)
