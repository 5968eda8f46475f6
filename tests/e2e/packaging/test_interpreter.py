"""The package's own Python, unpacked from the .deb and run on this machine."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from kubefort import __version__
from kubefort.config.template import defaults
from kubefort.model.settings.power import Bmc
from kubefort_coordinator.features.power.bmc.call import BmcRequest

import build
import wheels
from tests.lab.bmc import Protocol
from tests.lab.shell import run
from tests.support.bmc import UUID, running_bmc
from tests.support.cluster.operator import package

IMPORT_EVERYTHING = """
import importlib, os, pkgutil, sys
for top in ("kubefort", "kubefort_agent", "kubefort_coordinator", "kfctl"):
    for module in pkgutil.walk_packages(importlib.import_module(top).__path__, top + "."):
        importlib.import_module(module.name)
        sys.modules.get("typing_extensions", 1) or sys.modules.pop("typing_extensions")  # kubefort-vip blocks it
import docker, httpx, minio, oras.client, psutil, pyrage, pyroute2, requests, rich.syntax, sqlite3, yaml.cyaml
import apprise, compression.zstd
assert apprise.Apprise.instantiate("mailtos://example.org?from=cluster@example.org") is not None
for name in os.listdir(sys.path[0]):
    if name.endswith(".so"):
        importlib.import_module(name.partition(".")[0])
print(*{line.split()[-1] for line in open("/proc/self/maps") if ".so" in line})
"""
FETCH_FROM_A_COMPANY_SERVER = """
import asyncio, http.server, pathlib, ssl, threading
from kfctl.bundle import download
from kubefort.errors import KubefortError
from kubefort.model.settings.cluster import S3
from kubefort_coordinator.lifecycle.backups import s3_keys
from kubefort_coordinator.lifecycle.backups.s3 import Bucket

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n<ListBucketResult><Name>snapshots</Name></ListBucketResult>")

server, context = http.server.HTTPServer(("127.0.0.1", 0), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("{directory}/server.crt", "{directory}/server.key")
server.socket = context.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = "https://{host}:%d" % server.server_port
keys = s3_keys.in_file(pathlib.Path("{directory}/credentials"))
bucket = Bucket(S3(endpoint=url, bucket="snapshots", region="a"), "a", keys)
for fetch in (lambda: download.fetch(url), lambda: asyncio.run(bucket.contents())):
    try:
        fetch()
        print("accepted")
    except KubefortError:
        print("refused")
"""
GLIBC = ("libc.", "libm.", "libdl.", "libpthread.", "librt.", "libutil.", "ld-linux", "ld.so.cache")


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("unpacked")
    run("dpkg-deb", "--extract", package(), directory, timeout=300)
    return directory


def python(root: Path, code: str, **environment: str) -> str:
    """Run code with the flags of the launchers, and only these environment variables."""
    binary, flags = (root / "usr/bin/kfctl").read_text().splitlines()[0].removeprefix("#!/").split()
    ended = subprocess.run([root / binary, flags, "-c", code], env=environment, capture_output=True, text=True)
    return ended.stdout + ended.stderr


def test_the_package_has_few_files(root: Path) -> None:
    """dpkg syncs each one. With a file for each Python module, there would be thousands."""
    assert sum(path.is_file() for path in root.rglob("*")) < 300


def test_every_module_loads_with_only_glibc_from_a_hostile_host(root: Path, tmp_path: Path) -> None:
    for library in (root / "usr/lib/kubefort/lib").glob("*.so.*"):
        (tmp_path / library.name).write_text("not a library")
    (tmp_path / "click.py").write_text("raise SystemExit('imported from PYTHONPATH')")
    hostile = dict.fromkeys(("PYTHONPATH", "PYTHONHOME", "LD_LIBRARY_PATH"), str(tmp_path))
    output = python(root, IMPORT_EVERYTHING, **hostile)
    assert any(word.endswith("/libssl.so.3") for word in output.split()), output
    foreign = [word for word in output.split() if not word.startswith(str(root))]
    assert [word for word in foreign if not Path(word).name.startswith(GLIBC)] == [], output


def test_python_has_every_system_call_and_constant_that_the_code_names(root: Path) -> None:
    """These depend on the headers that Python was built with. kubefort.system.syscalls replaces the missing ones."""
    modules = ("errno", "fcntl", "mmap", "os", "resource", "select", "signal", "socket", "ssl", "termios", "time")
    names = set()
    for path in (path for source in build.MODULES for path in (build.TOP / source).rglob("*.py")):
        text = path.read_text()
        for module in (module for module in modules if f"import {module}\n" in text):
            names |= {(module, name) for name in re.findall(rf"(?<![\w./-]){module}\.(\w+)", text)}
    assert ("os", "fsync") in names
    assert python(root, f"print([each for each in {names} if not hasattr(__import__(each[0]), each[1])])") == "[]\n"


def test_children_inherit_exactly_the_callers_environment(root: Path) -> None:
    assert python(root, "import kfctl.main, subprocess; subprocess.run('/usr/bin/env')", A="b") == "A=b\n"


def test_tracebacks_show_the_source(root: Path) -> None:
    assert "raise JSONDecodeError(" in python(root, "import json; json.loads('')")


def test_pyroute2_finds_its_plugins(root: Path) -> None:
    code = "from pyroute2.netlink.rtnl.ifinfmsg import data_plugins; print(*data_plugins)"
    assert {"bond", "vlan"} <= set(python(root, code).split())


@pytest.mark.parametrize("protocol", ["ipmi", "redfish"])
def test_the_bmc_client_switches_an_emulator(root: Path, tmp_path: Path, protocol: Protocol) -> None:
    with running_bmc(tmp_path, protocol) as emulator:
        ca = emulator.ca_file.read_bytes() if protocol == "redfish" else b""
        request = BmcRequest(Bmc(emulator.address, emulator.username, ""), emulator.password.encode(), ca, UUID, "off")
        code = f"""
import asyncio
from kubefort.model.settings.power import Bmc
from kubefort_coordinator.features.power.bmc.call import BmcRequest, call
reading = asyncio.run(call({request!r}))
print(reading.host_state, reading.message)
"""
        assert (python(root, code).strip(), emulator.requests()) == ("on", ["off"])


def test_tls_trusts_the_cas_of_the_host(root: Path) -> None:
    code = "import certifi, os, ssl; print(ssl.get_default_verify_paths()[3], os.path.realpath(certifi.where()))"
    default, certifi = python(root, code).split()
    assert default == "/usr/lib/kubefort/ssl/cert.pem"
    assert os.readlink(f"{root}{default}") == certifi == "/etc/ssl/certs/ca-certificates.crt"
    assert os.readlink(root / "usr/lib/kubefort/ssl/certs") == "/etc/ssl/certs"


@pytest.mark.parametrize(
    ("ca", "host", "outcome"),
    [("ca.crt", "127.0.0.1", "accepted"), ("other.crt", "127.0.0.1", "refused"), ("ca.crt", "localhost", "refused")],
)
def test_downloads_and_s3_accept_a_ca_without_a_key_usage(
    root: Path, tmp_path: Path, ca: str, host: str, outcome: str
) -> None:
    """`openssl req -x509` makes such a CA. curl and Go accept it, but Python by default does not."""
    signed = ("-CA", tmp_path / "ca.crt", "-CAkey", tmp_path / "ca.key", "-addext", "subjectAltName=IP:127.0.0.1")
    for name, options in (("ca", ()), ("other", ()), ("server", signed)):
        key = ("-newkey", "ed25519", "-nodes", "-keyout", tmp_path / f"{name}.key")
        run("openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-out", tmp_path / f"{name}.crt", *options)
    (tmp_path / "credentials").write_text("[default]\naws_access_key_id=a\naws_secret_access_key=b\n")
    code = FETCH_FROM_A_COMPANY_SERVER.format(directory=tmp_path, host=host)
    assert python(root, code, SSL_CERT_FILE=str(tmp_path / ca)).split() == [outcome, outcome]


def test_a_running_process_imports_its_own_version_after_an_upgrade(root: Path, tmp_path: Path) -> None:
    shutil.copytree(root, tmp_path / "root", symlinks=True)
    code = f"""
import glob, os
for archive in glob.glob("{tmp_path}/root/usr/lib/kubefort/lib/**/*.zip", recursive=True):
    os.unlink(archive)
    open(archive, "w").write("another version")
import encodings.idna, kubefort, rich.table
print(kubefort.__version__)
"""
    assert python(tmp_path / "root", code) == f"{__version__}\n"


def test_the_sbom_is_valid_and_complete(root: Path) -> None:
    text = (root / "usr/share/kubefort/sbom.cdx.json").read_text()
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    listed = {each["name"]: each["version"] for each in json.loads(text)["components"]}
    assert dict(pin.split("==") for pin in wheels.pinned()).items() < listed.items()
    assert listed["python"] == python(root, "import platform; print(platform.python_version())").strip()
    assert listed["openssl"] == python(root, "import ssl; print(ssl.OPENSSL_VERSION)").split()[1]


def test_the_descriptions_of_settings_are_read_from_the_archived_source(root: Path) -> None:
    assert python(root, "from kubefort.config.template import defaults; print(defaults(), end='')") == defaults()
