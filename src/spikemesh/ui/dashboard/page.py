"""Assemble the HTML of the dashboard, which is also the report, and of the public page. They load nothing else."""

from __future__ import annotations

import base64
import hashlib
import html
from importlib import resources
from string import Template

import msgspec

from spikemesh.ui.dashboard.state import State

SCRIPTS = ("vendor/uPlot.iife.min.js", "format.js", "charts.js")
STYLES = ("vendor/uPlot.min.css", "dashboard.css")
PAGES = {
    "dashboard": ("index.html", (*SCRIPTS, "volunteer.js", "door.js", "dashboard.js"), STYLES),
    "comparison": ("comparison.html", (*SCRIPTS, "comparison.js"), STYLES),
    "public": ("public.html", (*SCRIPTS, "public.js"), (*STYLES, "public.css")),
}
"""The template, the scripts and the styles of each page."""


def render_page(state: State | None = None, name: str = "dashboard", **texts: str) -> str:
    """Return the page with `state` embedded. Without a state, the page asks its server for it.

    `texts` fill further fields of the template, for readers that run no script, such as link previews.

    The content security policy allows only the page's own script and style. Markup in a peer's name therefore could not
    run or load anything, even if the script inserted it as HTML.
    """
    template, scripts, styles = PAGES[name]
    script = "\n".join(map(_read_asset, scripts))
    style = "\n".join(map(_read_asset, styles))
    server = "'self'" if state is None else "'none'"
    policy = (
        f"default-src 'none'; script-src {_hash_source(script)}; style-src {_hash_source(style)}; img-src data:; "
        f"connect-src {server}; base-uri 'none'; form-action 'none'"
    )
    # HTML ends a script element at `</script>`, even inside a JSON string.
    data = msgspec.json.encode(state).decode().replace("<", "\\u003c")
    escaped = {field: html.escape(text) for field, text in texts.items()}
    return Template(_read_asset(template)).substitute(escaped, policy=policy, style=style, script=script, state=data)


def _read_asset(name: str) -> str:
    return resources.files("spikemesh.ui.dashboard").joinpath("static", name).read_text(encoding="utf-8")


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
