"""Check the links in the READMEs and the other Markdown files that MkDocs does not read. Run after `mkdocs build`."""

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

TOP = Path(__file__).resolve().parents[1]


def broken_links(top: Path) -> Iterator[str]:
    """Yield one message for each relative link to a missing file, or to an anchor that the built site lacks."""
    for page in sorted([*top.glob("*.md"), *top.glob("*/README.md")]):
        name = page.relative_to(top)
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", page.read_text()):
            relative_target, _, anchor = link.partition("#")
            target = os.path.normpath(name.parent / relative_target)
            stem = target.removeprefix("docs/").removesuffix(".md").removesuffix("index")
            built = top / "build" / "site" / stem / "index.html"
            if not (top / target).exists():
                yield f"{name}: {link}: no such file"
            elif anchor and not (relative_target and built.exists() and f'id="{anchor}"' in built.read_text()):
                yield f"{name}: {link}: no such anchor in the documentation site"


if __name__ == "__main__":
    sys.exit("\n".join(broken_links(TOP)) or None)
