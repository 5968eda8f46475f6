"""Keep non-standard terms out of everything that a user or a contributor reads.

The product's messages, docstrings, comments and identifiers are checked, and so are the documentation, the man pages
and the names of the tests. To quote a third party's wording, end the line with `# glossary: allow`.
"""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
ALLOW = "glossary: allow"

TERMS = {
    r"(?<!certificate[ -])authorit(y|ies)": "CA",
    r"(?<!sign )certificate requests?": "CSR",
    r"(identity|identities|certificates?) (ends?|ended|has ended|have ended|begins)": "expires, or is valid from",
    r"worthless": "revoked",
    r"ca[ -]pin|pin of": "CA certificate hash",
    r"(un)?seal(s|ed|ing)?": "encrypt",
    r"programs?": "binary, or process",
    r"folders?": "directory",
    r"room": "disk space",
    r"unwell|(is|are|was|were|be|stays?|not) well(?![ -](known|formed|defined))": "healthy, unhealthy",
    r"(un|is |are |not )fit|fitness": "eligible",
    r"mend(s|ed|ing)?": "fix, repair",
    r"anew|afresh": "restart, recreate, reissue",
    r"(to type|typed? (it )?again)": "run",
    r"mind:": "Warning:",
    r"living": "running",
    r"(copy|copies) of etcd's data": "etcd snapshot",
    r"(coordinator's|our) record": "coordinator state",
    r"(its|their|host's|hosts'|next|whose|a) turns?": "rollout order, batch",
    r"legs?": "upgrade path",
    r"patience": "timeout",
    r"overrul(e|es|ed|ing)": "force-sync",
    r"trials?": "self-upgrade",
    r"(go|goes|going|went) back": "roll back",
    r"beside": "concurrently, next to, compared with",
    r"tenure": "leader election",
    r"seiz(e|es|ed|ing)": "force takeover",
    r"bequeath(s|ed)?": "hand over",
    r"rivals?": "competing leader",
    r"deposed": "lost the lease",
    r"stray(s|ed)?": "diverged",
    r"outnumber(s|ed)?": "bump the generation",
    r"borrow(s|ed|ing)?": "version override",
    r"linger(s|ed|ing)?": "stuck terminating",
    r"standstill": "stop barrier",
    r"last words": "termination log",
    r"sieve": "BPF socket filter",
    r"wish(es|ed)?": "options",
    r"sight": "agent session",
    r"survey": "compatibility check",
    r"checkups?": "remote checks",
    r"supplies": "coordinator client",
    r"unsettled": "not converged",
    r"obstacles?": "blocker",
    r"makes? way": "shift traffic",
    r"roll call|mute": "liveness check, unresponsive",
    r"strangers?": "unknown host, foreign router",
    r"(some|no|any|every)body|whoever": "the subject's name",
    r"he|his|him": "the subject's name",
    r"for ever": "forever",
    r"release gates?": "release suite",
}
"""A regular expression for whole words, in lower case → what to write instead."""

# Without a group for each term, the search is several times faster.
PATTERN = re.compile(r"(?<![a-z])(?=[a-z])(?:" + "|".join(TERMS) + r")(?![a-z])")
AREAS = {
    "agent": ("agent/**/*.py",),
    "coordinator": ("coordinator/kubefort_coordinator/**/*.py",),
    "kfctl": ("coordinator/kfctl/**/*.py",),
    "shared": ("proto/**/*.py", "proto/kubefort/v1/*.proto"),
    "packaging": ("packaging/**/*", "Makefile"),
    "docs": ("docs/**/*.md", "*.md"),
    "tests": ("tests/**/*.py",),
}

CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\]\([^)]*\)|make gate", re.DOTALL)
BARE_GATE = re.compile(r"(?<!health )(?<!feature )(?<![\w/-])gates?(?![\w/-])", re.IGNORECASE)


def violations(text: str) -> list[str]:
    """Describe each non-standard term in a text, also inside snake_case and CamelCase names, after its line number."""
    words = re.sub(r"([a-z])(?=[A-Z])", r"\1 ", text).replace("_", " ").lower()
    lines = text.split("\n")
    descriptions = []
    for match in PATTERN.finditer(words):
        index = words.count("\n", 0, match.start())
        if ALLOW not in lines[index]:
            advice = next(advice for term, advice in TERMS.items() if re.fullmatch(term, match[0]))
            descriptions.append(f"{index + 1}: {match[0]!r}: write {advice}")
    return descriptions


def test_a_violation_names_its_line_unless_that_allows_it() -> None:
    assert violations(f"a folder  # {ALLOW}\na folder") == ["2: 'folder': write directory"]


@pytest.mark.parametrize("line", ["make the folder", "need_room(size)", "class GivenAuthority:", "cp1 is not well"])
def test_non_standard_terms_are_found(line: str) -> None:
    assert len(violations(line)) == 1


@pytest.mark.parametrize("line", ["certificate-authority-data", "the legacy flag", "a well-known port", "recommend"])
def test_standard_terms_are_accepted(line: str) -> None:
    assert violations(line) == []


def bare_gates(text: str) -> list[str]:
    """Return each "gate" in prose that is not a health gate or a feature gate, with the text before it."""
    prose = " ".join(CODE_OR_LINK.sub("", text).split())
    return [prose[max(match.start() - 40, 0) : match.end()] for match in BARE_GATE.finditer(prose)]


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("A release must pass [the gate](testing.md#the-gate).", 1),
        ("| Gates |", 1),
        ("The [health\ngates](#health-gates), a feature gate and a gateway", 0),
        ("Run `make gate`, or pass --gate-timeout.", 0),
    ],
)
def test_a_bare_gate_is_found(text: str, count: int) -> None:
    assert len(bare_gates(text)) == count


def test_gate_means_a_health_gate_in_the_pages_and_the_help() -> None:
    """The help of kfctl is among the pages, as docs/reference/kfctl.md."""
    pages = [path for pattern in (*AREAS["docs"], "tests/README.md") for path in sorted(ROOT.glob(pattern))]
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in pages}
    texts["make help"] = "\n".join(re.findall(r" ## (.*)", (ROOT / "Makefile").read_text()))
    problems = [f"{name}: {phrase}" for name, text in texts.items() for phrase in bare_gates(text)]
    assert not problems, "write 'health gate' or 'release suite':\n" + "\n".join(problems)


@pytest.mark.parametrize("area", AREAS)
def test_text_uses_standard_terms(area: str) -> None:
    paths = [path for pattern in AREAS[area] for path in sorted(ROOT.glob(pattern)) if path.is_file()]
    assert paths
    found = [
        f"{path.relative_to(ROOT)}:{violation}"
        for path in paths
        if not re.search(r"_pb2|^known_flags\.py$|^python\.txt$|\.pyc$", path.name) and path != Path(__file__).resolve()
        for violation in violations(path.read_text())
    ]
    assert not found, "\n".join(found)
