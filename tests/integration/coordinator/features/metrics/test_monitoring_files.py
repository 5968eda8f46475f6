"""The alert rules, the dashboard and their documentation agree with each other, with the code and with promtool."""

import json
import re
from pathlib import Path

import yaml
from kubefort_coordinator.features.metrics import catalog, collect

from tests.support.paths import REPOSITORY
from tests.support.servers.prometheus import DASHBOARD, RULES, dashboard_queries, promtool

ALL_RULES = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
ALERTS = [rule for rule in ALL_RULES if "alert" in rule]
CASES = sorted(RULES.parent.glob("test-*.yml"))


def test_every_alert_fires_when_it_should_and_not_before() -> None:
    promtool("check", "rules", "--lint-fatal", RULES)
    promtool("test", "rules", *CASES)
    expected = re.findall(r'alertname="(\w+)"', "".join(each.read_text() for each in CASES))
    assert {*expected} == {each["alert"] for each in ALERTS}


def test_every_alert_links_to_its_section_in_the_installed_runbook() -> None:
    contents = yaml.safe_load((REPOSITORY / "packaging/nfpm.yaml").read_text())["contents"]
    installed = {each["dst"]: REPOSITORY / each["src"] for each in contents if "src" in each}
    assert {RULES, DASHBOARD} <= {*installed.values()}
    text = (REPOSITORY / "docs/reference/alerts.md").read_text()
    sections = re.findall(r"^## (\w+)\n\nSeverity: (warning|critical)\.", text, re.MULTILINE)
    assert sections == [(each["alert"], each["labels"]["severity"]) for each in ALERTS]
    for each in ALERTS:
        path, anchor = each["annotations"]["runbook_url"].removeprefix("file://").split("#")
        assert (installed[path].read_text(), anchor) == (text, each["alert"].lower())
        assert each["annotations"]["summary"]


def test_queries_parse_and_use_only_metrics_and_labels_that_exist(tmp_path: Path) -> None:
    queries = dashboard_queries()
    rules = [{"record": f"query{number}", "expr": each} for number, each in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")
    labels = {each.name: {*each.labels} for each in catalog.ALL}
    labels |= {name: set() for name in re.findall(r"^process_\w+", collect.process().decode(), re.MULTILINE)}
    labels |= {each["record"]: {"host", "problem"} for each in ALL_RULES if "record" in each}
    labels |= {"up": set(), "ALERTS": {"alertname", "alertstate"}}
    for query in (*queries, *(each["expr"] for each in ALL_RULES)):
        names = re.findall(r"(?<![\w:\"])((?:\w+:)?(?:kubefort|process)_[\w:]+|up\b|ALERTS)", query)
        assert names, query
        assert {*names} <= labels.keys(), query
        groupings = " ".join(re.findall(r"\b(?:by|on) \((.*?)\)", query))
        used = {*re.findall(r"\w+", groupings), *re.findall(r'(\w+)(?:=|!=|=~)"', query)}
        assert used <= {"job", "instance"}.union(*(labels[name] for name in names)), query


def test_the_reference_lists_every_metric_and_promtool_accepts_it() -> None:
    rows = re.findall(r"^\| `.*", (REPOSITORY / "docs/reference/metrics.md").read_text(), re.MULTILINE)
    assert rows == [
        f"| `{each.name}` | {', '.join(f'`{label}`' for label in each.labels)} | {each.help} |" for each in catalog.ALL
    ]
    assert all(each.kind == ("counter" if each.name.endswith("_total") else "gauge") for each in catalog.ALL)
    text = collect.Page().add(metric.sample(1, *metric.labels) for metric in catalog.ALL).text()
    promtool("check", "metrics", stdin=text.decode())
