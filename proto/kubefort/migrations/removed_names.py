"""The fields of cluster.yaml and the command lines that no longer work, each with its upgrade step.

The errors quote these steps, and nothing is ever accepted under an old name. A test checks that "Upgrade steps" in
CHANGELOG.md has every row. A step continues the words "NAME was removed; ".
"""

from typing import NamedTuple

WHERE_TO_READ = '"Upgrade steps" in /usr/share/kubefort/CHANGELOG.md'


class FieldSteps(NamedTuple):
    """What to do about a removed field, if it has no value or an empty one, and if it has any other."""

    if_empty: str
    if_set: str


class OldArguments(NamedTuple):
    """The arguments that a command used to take, as its usage showed them, and what to pass instead."""

    usage: str
    step: str


FIELDS = {
    "podNetworkManifests": FieldSteps(
        if_empty="delete this line",
        if_set="delete it and, if podNetwork is manifest, list its files in a first entry of addons, before the "
        "cluster's other add-ons: {name: pod-network, manifests: [FILE, ...], wait: false}",
    ),
}
"""The path of a field in cluster.yaml → its steps."""

COMMANDS = {
    "sign": "for a bundle, run `openssl dgst -sha256 -sign KEY -out DIR/manifest.json.sig DIR/manifest.json`, and for "
    "packages, `openssl dgst -sha256 -sign KEY -out DIR/SHA256SUMS.sig DIR/SHA256SUMS`",
    "address relocate": "run `kfctl address set --all` with the same flags, and pass each value of --host-address as "
    "an argument",
}
"""A command, without "kfctl" → its step."""

OPTIONS = {
    ("address set", "--host-address"): "pass each address as an argument: `kfctl address set --all HOST=ADDRESS`",
}
"""A command, and a flag that it or the command that it replaces had → its step."""

ARGUMENTS = {
    "address set": OldArguments("HOST ADDRESS", "run `kfctl address set HOST=ADDRESS`"),
}
"""A command → its former arguments. The command itself recognizes them."""
