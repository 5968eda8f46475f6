"""Generate the tested part of the support matrix, from the recorded results and nothing else."""

import collections
import re
import sys

from tests.gate import runner
from tests.gate.__main__ import route
from tests.gate.journeys import JOURNEYS, OFFICIAL_JOURNEYS, Journey
from tests.support.paths import REPOSITORY
from tests.tools.record import RECORD, Result, load

START, END = "<!-- `make generate` writes this part from the recorded results. -->\n", "<!-- End of that part. -->\n"
TITLES = {
    "kubelet": "Kubernetes clusters",
    "kubeadm": "Output compared with kubeadm",
    "etcd": "etcd",
    "containerd": "containerd",
    "host": "Hosts",
}


def natural(text: str) -> list[str]:
    return [part.zfill(9) if part.isdigit() else part for part in re.split(r"(\d+)", text)]


def _period(record: dict[str, Result]) -> str:
    dates = sorted(each.date for each in record.values())
    return " to ".join(dict.fromkeys((dates[0], dates[-1])))


def _seen(record: dict[str, Result], subject: str) -> set[str]:
    return {value for each in record.values() if each.result == "passed" for value in each.ran.get(subject, ())}


def _current(record: dict[str, Result], journeys: tuple[Journey, ...]) -> dict[str, Result]:
    """Return the results of the journeys as they are now."""
    codes = {journey.name: route(journey).code for journey in journeys}
    return {name: each for name, each in record.items() if codes.get(name) == each.code}


def _official(record: dict[str, Result], gate: dict[str, Result]) -> str:
    """Return a paragraph about the release suite with the official binaries and images."""
    subject = "The release suite with the official binaries and images (`make gate SOURCE=official`)"
    if not record:
        return f"{subject} has **never run**."
    passed = {name: each for name, each in _current(record, OFFICIAL_JOURNEYS).items() if each.result == "passed"}
    is_same = {each.product for each in record.values()} == {each.product for each in gate.values()}
    build = f"on {'the same' if is_same else 'another'} build ({_period(record)})"
    if missing := [f"`{journey.name}`" for journey in OFFICIAL_JOURNEYS if journey.name not in passed]:
        text = f"{subject} is **not complete**. These journeys have not passed {build}: {', '.join(missing)}."
    else:
        text = f"{subject} passed {build}."
    for name, title in (("kubelet", "Kubernetes"), ("etcd", "etcd"), ("containerd", "containerd")):
        if seen := _seen(passed, name):
            text += f" It ran {title} {', '.join(sorted(seen, key=natural))}."
    return text


def render(gate: dict[str, Result], extended: dict[str, Result], official: dict[str, Result] | None = None) -> str:
    """Return Markdown. `official` defaults to the committed record of `make gate SOURCE=official`."""
    official = load(REPOSITORY / runner.OFFICIAL_RECORD) if official is None else official
    about_official = f"\n{_official(official, gate)}\n"
    gate = _current(gate, JOURNEYS)
    passed = sum(each.result == "passed" for each in gate.values())
    if passed == len(JOURNEYS):
        text = f"The release suite passed on one build ({_period(gate)})."
    else:
        text = f"**The release suite is not complete:** {passed} of its {len(JOURNEYS)} journeys have passed"
        text += " on the last build."
    if extended:
        counts = collections.Counter(each.result for each in extended.values()).most_common()
        results = ", ".join(f"{count} {name}" for name, count in counts)
        text += f" The extended suite ran on several builds ({_period(extended)}): {results}."
    rows = []
    for subject, title in TITLES.items():
        first = _seen(gate, subject)
        columns = (first, _seen(extended, subject) - first)
        if any(columns):
            cells = (("; " if subject == "host" else ", ").join(sorted(seen, key=natural)) for seen in columns)
            rows.append(f"| {title} | {' | '.join(cells)} |\n")
    text += "\n"
    if rows:
        text += "\n| | In the release suite | Only in the extended suite |\n|---|---|---|\n" + "".join(rows)
    text += about_official
    failed = [f"| `{path}` | {each.reason} |\n" for path, each in extended.items() if each.result != "passed"]
    if failed:
        text += "\n| Failed test | Reason |\n|---|---|\n" + "".join(failed)
    return text


def filled(text: str, part: str) -> str:
    """Return a page with `part` between its markers."""
    return f"{text[: text.index(START)]}{START}\n{part}\n{text[text.index(END) :]}"


def update(name: str, part: str) -> None:
    """Write a page's generated part. With the argument --check, exit instead if the page lacks it."""
    old = (REPOSITORY / name).read_text()
    if (new := filled(old, part)) != old:
        if sys.argv[1:] == ["--check"]:
            sys.exit(f"{name} is out of date: run make generate")
        (REPOSITORY / name).write_text(new)
        print(f"wrote {name}")


def main() -> None:
    part = render(load(REPOSITORY / runner.RECORD), load(REPOSITORY / RECORD))
    update("docs/reference/support-matrix.md", part)


if __name__ == "__main__":
    main()
