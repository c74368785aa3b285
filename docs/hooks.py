"""MkDocs hooks that generate the reference pages and include files from outside `docs/`.

Links in Markdown files are written relative to the repository, so that they also work when browsing the source. The
hooks translate them to the site's layout, in which `docs/` is the root.
"""

from __future__ import annotations

import html
import json
import posixpath
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer.main
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from spikemesh.ui.cli import SECTIONS, build_app

ROOT = Path(__file__).parent.parent
ROOT_PAGES = ("ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")
RESULTS = ROOT / "benchmarks" / "results"
RELATIVE_LINK = re.compile(r"(?<=\]\()(?!\w+:|#)[^)#\s]+")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages, the top-level Markdown files and the benchmark plots to the site."""
    generated = {
        "reference/cli.md": render_cli(),
        "reference/config.md": render_config(),
        "benchmarks/all-results.md": render_results(),
    }
    for uri, blocks in generated.items():
        files.append(File.generated(config, uri, content="\n\n".join(blocks) + "\n"))
    for path in (*(ROOT / name for name in ROOT_PAGES), *RESULTS.rglob("*.svg")):
        files.append(File.generated(config, path.relative_to(ROOT).as_posix(), abs_src_path=str(path)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Translate the page's links from the repository's layout to the site's."""
    folder = posixpath.dirname(page.file.src_uri)
    repository_folder = "" if page.file.src_uri in ROOT_PAGES else posixpath.join("docs", folder)

    def translate(link: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(repository_folder, link[0])).removeprefix("docs/")
        return posixpath.relpath(target, folder or ".")

    return RELATIVE_LINK.sub(translate, markdown)


def render_cli() -> Iterator[str]:
    """Yield the Markdown blocks of the command-line reference, which shows each subcommand's `--help`."""
    group: Any = typer.main.get_command(build_app())
    root = typer.Context(group, info_name="spikemesh", terminal_width=78)
    yield "# Command line"
    yield f"This page is generated from `--help`.\n\n```text\n{group.get_help(root)}\n```"
    for section, names in SECTIONS.items():
        yield f"## {section}"
        for name in names:
            yield from _render_help(group.commands[name], name, root)


def _render_help(command: Any, name: str, parent: typer.Context) -> Iterator[str]:
    """Yield the help of a subcommand, and then that of its own subcommands."""
    context = typer.Context(command, parent, name)
    title = context.command_path.removeprefix("spikemesh ")
    yield f"### {title}\n\n```text\n{command.get_help(context)}\n```"
    for child_name, child in getattr(command, "commands", {}).items():
        yield from _render_help(child, child_name, context)


def render_config() -> Iterator[str]:
    """Yield the Markdown blocks of the configuration reference."""
    command = [sys.executable, "-m", "spikemesh", "init", "--show", "nano"]
    preset = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    yield "# Run configuration"
    yield (
        "A preset defines a run's model, inner optimizer and outer optimizer. Change one value with "
        "`spikemesh init FOLDER --set train.batch_size=8`, or save a preset to a file, edit it, and pass the file to "
        "`--preset`. The values are fixed once the run exists, and all workers use the same ones."
    )
    yield f"This is the output of `spikemesh init --show nano`:\n\n```toml\n{preset}```"


def render_results() -> Iterator[str]:
    """Yield the Markdown blocks of a page that lists every committed benchmark result."""
    yield "# All results"
    yield "This page is generated from `benchmarks/results/`. [Benchmarks](index.md) explains the main figures."
    for path in sorted(RESULTS.glob("*.json")):
        document = json.loads(path.read_text())
        yield f"## {path.stem}"
        yield f"Recorded at `{document['commit']}` on {document['date']}, on {document['hardware']['cpu']}:"
        yield f"```sh\n{document['command']}\n```"
        if run_commits := document.get("run_commits"):
            yield f"Its training runs were measured at `{'`, `'.join(run_commits)}`."
        rows = ["| name | value | unit | check |", "|---|--:|---|---|"]
        for line in document["results"]:
            cells = [_format_cell(line[key]) for key in ("name", "value", "unit")]
            check = ""
            if "target" in line:
                check = f"{'meets' if line['holds'] else '**misses**'} {_format_cell(line['target'])}"
            rows.append(f"| {' | '.join(cells)} | {check} |")
        yield "\n".join(rows)


def _format_cell(value: object) -> str:
    if isinstance(value, int | float):
        return f"{value:,.0f}" if abs(value) >= 1e4 else f"{value:g}"
    return html.escape(str(value or "")).replace("|", "&#124;")
