"""Usage: python packaging/repository.py [PACKAGES [TARGET]]

Make signed apt and dnf repositories in TARGET (build/repo) from the packages in PACKAGES (dist).

    kubefort.asc    the public key
    deb/            a flat apt repository with a signed InRelease
    rpm/            signed packages, and repodata with a signed repomd.xml

Also sign the checksums in PACKAGES, as SHA256SUMS.asc. The .rpm files there stay unsigned, and thus reproducible.

KUBEFORT_SIGNING_KEY names a key in GnuPG's keyring. Without it, a key is created once in `keyring()`.
"""

import asyncio
import os
import shutil
import sys
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files
from kubefort.system.process import run

TOP = Path(__file__).resolve().parent.parent
OWN_KEY = "Kubefort packages"


def keyring() -> Path:
    return Path(os.environ.get("XDG_DATA_HOME") or "~/.local/share").expanduser() / "kubefort-packages/gnupg"


async def tool(*words: str | Path) -> str:
    return (await run(*map(str, words), timeout=600)).stdout


async def own_key() -> str:
    """Select the private keyring, and create its key if necessary. RSA is what every rpm and apt accepts."""
    keyring().mkdir(mode=0o700, parents=True, exist_ok=True)
    os.environ["GNUPGHOME"] = str(keyring())
    if not await tool("gpg", "--list-secret-keys"):
        await tool("gpg", "--batch", "--passphrase=", "--quick-generate-key", OWN_KEY, "rsa3072", "sign", "never")
    print(f"signing with the key in {keyring()}; back it up, or set KUBEFORT_SIGNING_KEY to use another key")
    return OWN_KEY


async def sign(key: str, how: str, source: Path, target: Path) -> None:
    await tool("gpg", "--batch", "--armor", "--digest-algo=SHA256", f"--local-user={key}", "-o", target, how, source)


async def apt(directory: Path, key: str) -> None:
    archive = ("env", "-C", directory, "apt-ftparchive")
    files.write(directory / "Packages", await tool(*archive, "packages", "."))
    files.write(
        directory / "Release", await tool(*archive, "-oAPT::FTPArchive::Release::Origin=Kubefort", "release", ".")
    )
    await sign(key, "--clearsign", directory / "Release", directory / "InRelease")


async def dnf(directory: Path, key: str) -> None:
    macros = (f"--define=_gpg_name {key}", f"--define=__gpg {shutil.which('gpg')}", "--define=_gpg_digest_algo sha256")
    await tool("rpmsign", *macros, "--addsign", *sorted(directory.glob("*.rpm")))
    await tool("createrepo_c", "--no-database", directory)
    await sign(key, "--detach-sign", directory / "repodata/repomd.xml", directory / "repodata/repomd.xml.asc")


async def create(packages: Path = TOP / "dist", target: Path = TOP / "build/repo") -> Path:
    """Replace the repositories in `target`, and return it. Raises KubefortError."""
    os.umask(0o022)
    key = os.environ.get("KUBEFORT_SIGNING_KEY") or await own_key()
    for kind, index in (("deb", apt), ("rpm", dnf)):
        found = sorted(packages.glob(f"kubefort[-_]*.{kind}"))
        if not found:
            raise KubefortError(f"{packages} has no .{kind} package", "run `make packages`")
        shutil.rmtree(target / kind, ignore_errors=True)
        (target / kind).mkdir(parents=True)
        for package in found:
            shutil.copy(package, target / kind)
        await index(target / kind, key)
    (packages / "SHA256SUMS.asc").unlink(missing_ok=True)
    await sign(key, "--detach-sign", packages / "SHA256SUMS", packages / "SHA256SUMS.asc")
    files.write(target / "kubefort.asc", await tool("gpg", "--armor", "--export", key))
    return target


if __name__ == "__main__":
    try:
        print(f"the repositories are in {asyncio.run(create(*(Path(word).resolve() for word in sys.argv[1:3])))}")
    except KubefortError as error:
        sys.exit(f"repo: {error}")
