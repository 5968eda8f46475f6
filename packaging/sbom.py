"""Describe the third-party software in the package: a CycloneDX 1.6 document, and the license texts."""

import json
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from kubefort.errors import KubefortError
from kubefort.system import files


@dataclass(frozen=True)
class Component:
    """A conda or npm package, or a wheel. `sha256` is that of the download, and `license` is an SPDX expression."""

    name: str
    version: str
    purl: str
    sha256: str
    license: str
    license_texts: tuple[str, ...]


def vendored(directory: Path) -> list[Component]:
    """Return the npm packages that `directory`/libraries.json lists. Raises KubefortError if a file has changed."""
    found = []
    for each in json.loads((directory / "libraries.json").read_text()):
        name, version = each["name"], each["version"]
        if (actual := files.sha256(directory / f"{name}.mjs")) != each["sha256"]:
            raise KubefortError(
                f"{name}.mjs has the SHA-256 {actual}, expected {each['sha256']}",
                f"copy {each['pathInArchive']} unchanged from `npm pack {name}@{version}`",
            )
        texts = ((directory / f"{name}.LICENSE").read_text(),)
        found.append(
            Component(name, version, f"pkg:npm/{name}@{version}", each["archiveSha256"], each["license"], texts)
        )
    return found


def document(components: Sequence[Component], version: str, architecture: str, epoch: int) -> str:
    """Return the SBOM as JSON. The same input gives the same document."""
    purl = f"pkg:generic/kubefort@{version}?arch={architecture}"
    product = {"type": "application", "bom-ref": purl, "name": "kubefort", "version": version, "purl": purl}
    content = {
        "metadata": {
            "timestamp": datetime.fromtimestamp(epoch, UTC).isoformat(),
            "component": {**product, "licenses": [{"expression": "Apache-2.0"}]},
        },
        "components": [
            {
                "type": "library",
                "bom-ref": each.purl,
                "name": each.name,
                "version": each.version,
                "purl": each.purl,
                "hashes": [{"alg": "SHA-256", "content": each.sha256}],
                "licenses": [{"expression": each.license}],
            }
            for each in components
        ],
        "dependencies": [{"ref": purl, "dependsOn": [each.purl for each in components]}],
    }
    serial = uuid.uuid5(uuid.NAMESPACE_URL, json.dumps(content)).urn
    head = {"bomFormat": "CycloneDX", "specVersion": "1.6", "serialNumber": serial, "version": 1}
    return json.dumps(head | content, indent=1) + "\n"


def license_texts(components: Sequence[Component]) -> str:
    rule = "=" * 79
    return "\n".join(
        "\n".join((rule, f"{each.name} {each.version}: {each.license}", rule, *each.license_texts))
        for each in components
    )
