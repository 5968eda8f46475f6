"""A real OpenID Connect provider on loopback: Glewlwyd, from Debian's packages."""

import contextlib
import sqlite3
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
from cryptography.hazmat.primitives import serialization
from kubefort.pki import identity

from tests.lab import debian
from tests.lab.paths import build_once, cache
from tests.lab.shell import run
from tests.support.servers.ca import CertificateAuthority
from tests.support.servers.processes import eventually, run_process

EMAIL, GROUPS = "alice@example.org", ("developers", "system:masters")
"""The claims of the only user. The administrator of a provider can give a group any name."""
CLIENTS = ("kubernetes", "wiki")
_PASSWORD = "password"  # also that of the administrator in a new database
_REDIRECT = "http://localhost:8000"


@dataclass(frozen=True)
class Provider:
    """A running provider, and a browser in which the user has logged in."""

    browser: httpx.AsyncClient

    async def id_token(self, client: str) -> str:
        """Return the user's ID token for one of CLIENTS, from the authorization code flow."""
        common = {"client_id": client, "redirect_uri": _REDIRECT}
        (await self.browser.put(f"auth/grant/{client}", json={"scope": "openid"})).raise_for_status()
        query = {"response_type": "code", "scope": "openid", "nonce": "1", "g_continue": ""}
        redirect = await self.browser.get("oidc/auth", params=common | query)
        code = httpx.URL(redirect.headers["location"]).params["code"]
        answer = await self.browser.post("oidc/token", data=common | {"grant_type": "authorization_code", "code": code})
        return str(answer.raise_for_status().json()["id_token"])


def issuer(host: str) -> str:
    """Return the issuer URL of a provider that clients reach at `host`, which can include a port."""
    return f"https://{host}/api/oidc"


@contextlib.asynccontextmanager
async def provider(directory: Path, ca: CertificateAuthority, host: str, port: int) -> AsyncIterator[Provider]:
    """Run a provider that listens on `port`, and calls itself `issuer(host)`."""
    root = _installed()
    directory.mkdir()
    certificate, key = ca.issue("provider", names=(host.partition(":")[0],)).write(directory, "server")
    with contextlib.closing(sqlite3.connect(directory / "db")) as database:
        database.executescript((root / "usr/share/dbconfig-common/data/glewlwyd/install/sqlite3").read_text())
    modules = root / "usr/lib/glewlwyd"
    (directory / "config").write_text(f"""
        port={port}
        bind_address="127.0.0.1"
        external_url="https://{host}"
        api_prefix="api"
        login_url="login.html"
        log_mode="console"
        log_level="INFO"
        hash_algorithm="SHA512"
        user_module_path="{modules}/user"
        client_module_path="{modules}/client"
        user_auth_scheme_module_path="{modules}/scheme"
        plugin_module_path="{modules}/plugin"
        use_secure_connection=true
        secure_connection_key_file="{key}"
        secure_connection_pem_file="{certificate}"
        database={{type="sqlite3"; path="{directory}/db"}}
    """)
    loader = next(root.glob("lib/*/ld-linux*"))
    libraries = f"{loader.parent}:{root}/usr/lib/{loader.parent.name}"
    argv = (str(loader), "--library-path", libraries, f"{root}/usr/bin/glewlwyd", f"--config-file={directory}/config")
    tls = ssl.create_default_context(cadata=ca.certificate.decode())
    tls.verify_flags = ssl.VERIFY_DEFAULT
    url = f"https://localhost:{port}/api/"
    with run_process(directory / "log", *argv) as process:
        async with httpx.AsyncClient(base_url=url, verify=tls, trust_env=False, timeout=60) as browser:

            async def post(path: str, body: dict[str, Any]) -> None:
                answer = await browser.post(path, json=body)
                assert answer.is_success, f"{path}: {answer.text}\n{process.log}"

            admin = {"username": "admin", "password": _PASSWORD}
            await eventually(lambda: post("auth/", admin), process, but=httpx.TransportError)
            users = (await browser.get("mod/user/database")).json()
            users["parameters"]["data-format"]["groups"] = {"multiple": True, "read": True, "write": True}
            (await browser.put("mod/user/database", json=users)).raise_for_status()
            (await browser.put("mod/user/database/reset")).raise_for_status()
            await post("mod/plugin/", {"module": "oidc", "name": "oidc", "parameters": _settings(host)})
            for client in CLIENTS:
                flow = {"redirect_uri": [_REDIRECT], "authorization_type": ["code"]}
                await post("client/", {"client_id": client, "confidential": False, "scope": [], **flow})
            alice = {"username": "alice", "password": _PASSWORD}
            await post("user/", {**alice, "email": EMAIL, "groups": GROUPS, "scope": ["openid", "g_profile"]})
            browser.cookies.clear()
            await post("auth/", alice)
            yield Provider(browser)


def _settings(host: str) -> dict[str, Any]:
    key = identity.new_key("RSA-2048")
    public = serialization.load_pem_private_key(key.encode(), None).public_key()
    return {
        "iss": issuer(host),
        "jwt-type": "rsa",
        "jwt-key-size": "256",
        "key": key,
        "cert": public.public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        ).decode(),
        "jwks-show": True,
        "access-token-duration": 3600,
        "refresh-token-duration": 3600,
        "code-duration": 600,
        "auth-type-code-enabled": True,
        "email-claim": "mandatory",
        "claims": [{"name": "groups", "user-property": "groups", "type": "string", "mandatory": True}],
    }


def _installed() -> Path:
    """Return a directory with Glewlwyd and its libraries. Installing the package would set up a system service."""

    def extract(target: Path) -> None:
        for archive in debian.with_dependencies("bookworm", ("glewlwyd", "dbconfig-no-thanks"), "").glob("*.deb"):
            run("dpkg-deb", "--extract", archive, target, timeout=300)

    return build_once(cache() / "debian/bookworm/glewlwyd-with-libraries", extract)
