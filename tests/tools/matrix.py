"""Generate the tested part of the support matrix and of the README, from tests/results.json and nothing else."""

from __future__ import annotations

import collections
import re
import sys

from tests.support.paths import REPOSITORY
from tests.tools.record import Result, load

START, END = "<!-- `make generate` writes this part from tests/results.json. -->\n", "<!-- End of that part. -->\n"
TITLES = {
    "kubelet": "Kubernetes clusters",
    "kubeadm": "Output compared with kubeadm",
    "etcd": "etcd",
    "containerd": "containerd",
    "host": "Hosts",
}


def natural(text: str) -> list[str]:
    return [part.zfill(9) if part.isdigit() else part for part in re.split(r"(\d+)", text)]


def render(record: dict[str, Result], *, short: bool) -> str:
    """Return Markdown. The short form has only minor versions, and counts what did not pass without listing it."""
    if not record:
        return "No run of the slow suites has been recorded yet.\n"
    counts = collections.Counter(each.result for each in record.values())
    dates = sorted(each.date for each in record.values())
    period = " to ".join(dict.fromkeys((dates[0], dates[-1])))
    text = f"Recorded results ({period}): {', '.join(f'{count} {name}' for name, count in counts.most_common())}.\n"
    rows = []
    for subject, title in TITLES.items():
        seen = {value for each in record.values() if each.result == "passed" for value in each.ran.get(subject, ())}
        if short and subject != "host":
            seen = {version.rpartition(".")[0] for version in seen}
        if seen and not (short and subject == "kubeadm"):
            rows.append(f"| {title} | {('; ' if subject == 'host' else ', ').join(sorted(seen, key=natural))} |\n")
    if rows:
        text += "\n| | Seen in tests that passed |\n|---|---|\n" + "".join(rows)
    others = [
        f"| `{path}` | {each.result} | {' '.join(each.reason.replace('|', '/').split())} |\n"
        for path, each in record.items()
        if each.result != "passed"
    ]
    if others and not short:
        text += "\n| Test | Result | Reason |\n|---|---|---|\n" + "".join(others)
    return text


def main() -> None:
    for name, short in (("docs/reference/support-matrix.md", False), ("README.md", True)):
        old = (REPOSITORY / name).read_text()
        new = f"{old[: old.index(START)]}{START}\n{render(load(REPOSITORY), short=short)}\n{old[old.index(END) :]}"
        if new != old:
            if sys.argv[1:] == ["--check"]:
                sys.exit(f"{name} is out of date: run make generate")
            (REPOSITORY / name).write_text(new)
            print(f"wrote {name}")


if __name__ == "__main__":
    main()
