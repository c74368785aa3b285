"""The source and the docs use one term per concept. See docs/reference/glossary.md."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
GLOSSARY = ROOT / "docs" / "reference" / "glossary.md"
SUFFIXES = (".py", ".pyi", ".md", ".js", ".html", ".cpp", ".hpp")

SWARM = ("src/spikemesh/swarm", "src/spikemesh/run", "docs/design/membership.md", "docs/design/wire-format.md")
"""Elsewhere, a model has heads and training has epochs."""

MEMBERSHIP = (
    "docs/design/rival-resets.md",
    "src/spikemesh/swarm",
    "src/spikemesh/run/admin",
    *(f"docs/design/{page}.md" for page in ("membership", "bucket", "store", "restore-points", "threat-model")),
)
"""Elsewhere, a checkpoint merge and an adapter have a base."""

PUBLIC_GUIDES = ("README.md", "docs/tutorial.md", "docs/how-to/organize.md", "docs/how-to/volunteer.md")
"""Organizers and volunteers need only one word for the nodes that run a public run."""

RETIRED = [
    ("contributions?", "update", ("src", "docs")),
    ("contributors?", "member", ("src", "docs")),
    ("rollback.count", "rollback id", ("src", "docs")),
    ("worker.threads?", "background thread", ("src", "docs")),
    ("(?<!git_)authors?", "signer or worker", ("src", "docs/design", "docs/concepts", "docs/how-to", "docs/reference")),
    (r"(?<!transport\.)(?<!`)bases?(?![0-9-]| class| model|config|exception)", "history reset", MEMBERSHIP),
    ("closures?", "invite revocation", SWARM),
    ("(clos(e|es|ed|ing)( the| an| its)?|open)[ _]invites?", "revoked or active invite", ("src", "docs")),
    ("(upload|download|request|connection)[ _]slots?", "permit", ("src", "docs")),
    ("(guest|free)[ _]places?|places?(?= at an? (aggregator|sealer))", "slot", ("src", "docs")),
    (r"(?<!bert\.)pool(ers?|ing|ed)", "aggregator or aggregation", ("src", "docs")),
    ("sealers?", "aggregator", PUBLIC_GUIDES),
    (
        r"(?<!admin\.)history(?!\.replaceState)",
        "metrics log",
        ("src/spikemesh/ui/dashboard", "src/spikemesh/run/monitor/metrics_log.py"),
    ),
    ("virtual.workers?", "guest", ("src", "docs")),
    ("verdicts?", "receipt", (*SWARM, "src/spikemesh/diloco/rounds", "docs/design")),
    ("epochs?", "rollback id", SWARM),
    ("heads?", "manifest", SWARM),
    ("volunteers?", "worker", ("src/spikemesh/swarm", "src/spikemesh/diloco", "src/spikemesh/lm", "docs/design")),
]
"""A pattern, the term to use instead, and the places where the pattern must not appear."""


@cache
def list_files(place: str) -> list[Path]:
    path = ROOT / place
    files = sorted(path.rglob("*")) if path.is_dir() else [path]
    return [file for file in files if file.suffix in SUFFIXES and "vendor" not in file.parts]


@pytest.mark.parametrize(("pattern", "term", "places"), RETIRED, ids=[term for _, term, _ in RETIRED])
def test_retired_word_is_not_used(pattern: str, term: str, places: tuple[str, ...]) -> None:
    word = re.compile(rf"(?<![a-z]){pattern}(?![a-z])", re.IGNORECASE)
    # Searching a whole file without the word's boundaries is many times faster, and rules out nearly all files.
    rough_word = re.compile(pattern, re.IGNORECASE)
    files = [file for place in places for file in list_files(place) if rough_word.search(file.read_text())]
    uses = [
        f"{file.relative_to(ROOT)}:{number}"
        for file in files
        for number, line in enumerate(file.read_text().splitlines(), start=1)
        if word.search(line)
    ]
    assert not uses, f"write {term!r} instead"


def test_only_threads_connections_chunks_and_memory_have_pools() -> None:
    pool = re.compile(r"(?<![a-z])pools?(?![a-z])", re.IGNORECASE)
    other_pool = re.compile(r"(thread|connection|chunk|memory)[ _]?pool", re.IGNORECASE)
    uses = []
    for file in (*list_files("src"), *list_files("docs")):
        text = file.read_text()
        if pool.search(text) and not other_pool.search(text):
            uses.append(str(file.relative_to(ROOT)))
    assert not uses, "write 'aggregate' instead"


def test_glossary_defines_each_term_once_in_order() -> None:
    terms = re.findall(r"\*\*(.+?)\*\*", GLOSSARY.read_text().lower())
    assert terms
    assert terms == sorted(set(terms))


def test_only_the_glossary_defines_its_terms() -> None:
    """A text defines a term by putting it in italics or in bold. Use it plainly instead, or link to the glossary."""
    terms = re.findall(r"\*([\w -]+)\*", GLOSSARY.read_text())
    singulars = [term.removesuffix("s") for term in terms]
    alternatives = "|".join(term.replace(" ", r"[\s#/]+") for term in singulars)  # A term may span two lines.
    definition = re.compile(rf"(?<![\w*])(\*\*?)({alternatives})s?\1(?![\w*])", re.IGNORECASE)
    definitions = [
        f"{file.relative_to(ROOT)}: {match[0]}"
        for place in ("src", "docs", "README.md", "SECURITY.md", "CONTRIBUTING.md")
        for file in list_files(place)
        if file != GLOSSARY
        for match in definition.finditer(file.read_text())
    ]
    assert not definitions, "\n".join(definitions)
