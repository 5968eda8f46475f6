"""Follow docs/tasks/first-application.md in the lab, with the page's own settings, commands and manifests.

Only the images and the addresses differ. The lab has no images of the add-ons, so it leaves them out.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from textwrap import dedent
from typing import Any

import yaml

from tests.lab import LabError
from tests.support.cluster.operator import Operator
from tests.support.paths import REPOSITORY

PAGE = REPOSITORY / "docs/tasks/first-application.md"
EXAMPLES = REPOSITORY / "docs/examples"
DIRECTORY = "/root/first-application"
SITE = "hello.example.org"
IMAGES = {
    "nginx": "docker.io/library/nginx:1.26.3",
    "prometheus": "quay.io/prometheus/prometheus:v2.53.3",
    "traefik": "docker.io/library/traefik:v3.7.1",
}
"""The official image that each of the lab's applications replaces. The lab's packages have the same versions."""
NEEDS_ADDONS = "kubectl top nodes\nkubectl get storageclass\n"


@dataclass(frozen=True)
class Step:
    """A shell block, what cluster.yaml contains by then, and the output on the page, in which ... is any text."""

    script: str
    settings: dict[str, Any]
    output: str

    def missing(self, output: str) -> list[str]:
        """Return the lines of the page that `output` lacks."""
        found = " ".join(output.split())
        lines = self.output.splitlines()
        return [line for line in lines if " ".join(line.partition("...")[0].split()) not in found]


def steps() -> list[Step]:
    """Return the page's steps, without what needs the add-ons."""
    fences = re.findall(r"^ *```(\w*)\n(.*?)^ *```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    blocks = [(language, dedent(text)) for language, text in fences]
    found, settings = list[Step](), dict[str, Any]()
    for (language, text), (following, output) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        if language == "yaml":
            settings = settings | {name: value for name, value in yaml.safe_load(text).items() if name != "addons"}
        elif language == "shell" and text != NEEDS_ADDONS:
            found.append(Step(text, settings, output if following == "text" else ""))
    return found


def configure(operator: Operator) -> None:
    """Give the cluster the page's settings before it is built, which saves the journey a rollout."""
    operator.settings |= _settings(operator, steps()[-1])


def _settings(operator: Operator, step: Step) -> dict[str, Any]:
    pool = step.settings["serviceLoadBalancer"] | {"addresses": [operator.service_addresses]}
    return step.settings | {"serviceLoadBalancer": pool}


def follow(operator: Operator, images: Mapping[str, str]) -> None:
    """Run the steps on the first host. `images` has the lab's reference for each name in IMAGES. Raises LabError."""

    def run(step: Step) -> bool:
        script = f"cd {DIRECTORY}\n{step.script}"
        output = operator.first.run("bash", "-euo", "pipefail", "-c", script, timeout=400)
        if missing := step.missing(output):
            raise LabError(f"{step.script}printed {output!r}; {PAGE.name} expects {missing}")
        return True

    operator.first.run("mkdir", DIRECTORY)
    for manifest in EXAMPLES.glob("*.yaml"):
        text = manifest.read_text()
        for name, official in IMAGES.items():
            text = text.replace(official, images[name])
        operator.first.write(f"{DIRECTORY}/{manifest.name}", text)
    *others, query = steps()
    for step in others:
        operator.first.write(f"{DIRECTORY}/cluster.yaml", json.dumps(_settings(operator, step)))
        with operator.steps.step(step.script.splitlines()[-1].strip()):
            run(step)
    operator.retry("Prometheus has scraped its targets", partial(run, query), 180, interval=3)
