"""The real Prometheus and promtool, from Debian's packages, and the monitoring files that Kubefort ships."""

import json
import subprocess
from pathlib import Path
from typing import Any

import httpx

from tests.lab import debian
from tests.support.paths import REPOSITORY

RULES = REPOSITORY / "packaging/monitoring/rules.yml"
DASHBOARD = REPOSITORY / "packaging/monitoring/grafana.json"


def binary(name: str = "prometheus") -> Path:
    return debian.unpacked("trixie", name) / "usr/bin" / name


def promtool(*arguments: str | Path, stdin: str = "") -> None:
    """Run promtool, and fail with its output unless it succeeds."""
    done = subprocess.run([binary("promtool"), *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def query(address: str, expression: str) -> list[tuple[dict[str, str], float]]:
    """Return the labels and the value of each series of an instant query. Raises httpx.HTTPError."""
    answer = httpx.get(f"http://{address}/api/v1/query", params={"query": expression}, timeout=30, trust_env=False)
    assert answer.status_code != 400, (expression, answer.text)
    return [(each["metric"], float(each["value"][1])) for each in answer.raise_for_status().json()["data"]["result"]]


def dashboard_queries() -> list[str]:
    """Return the dashboard's queries, with the values that Grafana gives its variables."""
    panels: list[Any] = json.loads(DASHBOARD.read_text())["panels"]
    found = (target["expr"] for panel in panels for target in panel.get("targets", ()))
    return [each.replace("$job", "kubefort").replace("$__rate_interval", "1m") for each in found]
