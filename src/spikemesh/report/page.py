"""Render the demo's `report.html`: one self-contained page, with no scripts and no external resources.

In the demo, several *volunteers* (peer-to-peer nodes) train one *merged* model together. The page compares that model
with two baselines (see `schema.py`). A *digest* is a hash of a volunteer's weights. A *contribution* is one volunteer's
published weight update from one round. A volunteer that joins late can start from a *snapshot*, which is a copy of a
peer's merged state.

Untrusted text must pass through `_escape_line`. The model's text sample must keep its line breaks, so the sample
passes through `_escape(sanitize_text(...))` instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape as _escape

from spikemesh.report.figures import SERIES
from spikemesh.report.formatting import (
    assign_digest_colors,
    format_bpb,
    format_count,
    format_decimal,
    format_percent,
    sanitize_line,
    sanitize_text,
)
from spikemesh.report.plots import (
    MAX_EVENTS,
    Plot,
    list_series_names,
    plot_gap,
    plot_loss,
    plot_spike_rates,
    plot_traffic,
)
from spikemesh.report.schema import NodeReport, Report, assign_group_letters, run_checks
from spikemesh.report.style import STYLE
from spikemesh.report.wording import describe_shortening, format_check_value, format_gain, format_ratio, format_target
from spikemesh.units import format_bytes, format_duration

CONTENT_SECURITY_POLICY = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"
NUMBER_WORDS = ("No", "One", "Two", "Three", "Four", "Five", "Six", "Seven", "Eight", "Nine", "Ten")


def render_page(report: Report) -> str:
    """Return the complete HTML document."""
    parts = (
        _render_header(report),
        *([] if report.shortened else [_render_tiles(report)]),
        _render_quality(report),
        _render_digests(report),
        _render_traffic(report),
        _render_spikes(report),
        _render_sample(report),
        _render_targets(report),
        _render_volunteers(report),
        _render_footer(report),
    )
    return (
        '<!doctype html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{CONTENT_SECURITY_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f'<title>{_format_title(report)} · spikemesh</title>\n<link rel="icon" href="data:,">\n'
        f"<style>{STYLE}</style>\n</head>\n<body>\n<main>\n" + "\n".join(parts) + "\n</main>\n</body>\n</html>\n"
    )


def _escape_line(value: object, limit: int = 80) -> str:
    return _escape(sanitize_line(str(value), limit))


def _format_title(report: Report) -> str:
    num_models = len({node.digest for node in report.nodes})
    models = f"{_spell_number(num_models).lower()} model{'' if num_models == 1 else 's'}"
    return f"{_spell_number(len(report.nodes))} volunteers, {models}"


def _spell_number(count: int) -> str:
    return NUMBER_WORDS[count] if count < len(NUMBER_WORDS) else str(count)


def _render_header(report: Report) -> str:
    failed = sum(check.is_required and not check.holds for check in run_checks(report))
    required = sum(check.is_required for check in run_checks(report))
    verdict = f"{failed} of {required} targets not met" if failed else f"All {required} targets met"
    verdict += " (a shortened run has no loss or time targets)" if report.shortened else ""
    return (
        f"<header><h1>{_format_title(report)}</h1>\n<p>{_describe_run(report)}</p>\n{_render_shortened_note(report)}"
        f'<p class="verdict {"bad" if failed else "good"}">{"✗" if failed else "✓"} {verdict}</p></header>'
    )


def _render_shortened_note(report: Report) -> str:
    return (
        f"<p><b>{_escape(describe_shortening(report.length))}</b></p>\n" if report.length and report.shortened else ""
    )


def _describe_run(report: Report) -> str:
    killed = sum(node.killed for node in report.nodes)
    late = sum(node.late for node in report.nodes)
    sentences = [
        f"Peer-to-peer nodes, called volunteers, trained a spiking language model with {report.num_weights:,} "
        f"weights ({report.num_parameters:,} trainable parameters) "
        f"for {report.num_rounds} rounds of {report.inner_steps} steps, without a server. They "
        "exchanged their weight updates after each round and combined them into the merged model."
    ]
    if killed:
        sentences.append(f"The demo killed and restarted {_spell_number(killed).lower()} of the volunteers midway.")
    if late:
        snapshot = (
            ", starting from a peer's snapshot" if any(node.started_from_snapshot for node in report.nodes) else ""
        )
        sentences.append(f"{_spell_number(late)} of the volunteers joined late{snapshot}.")
    same = run_checks(report)[0].holds
    sentences.append(
        "All volunteers ended with bit-identical weights." if same else "The volunteers ended with different weights."
    )
    return " ".join(sentences)


def _render_tiles(report: Report) -> str:
    """Render the grid of headline numbers at the top of the page."""
    loss, wire, nodes = report.loss, report.wire, report.nodes
    letters = list(assign_group_letters({node.name: node.digest for node in nodes}).values())
    rates = list(report.spike_rate.values())
    tiles = (
        (
            "held-out loss of the merged model",
            format_bpb(loss.merged_nats),
            "bits per byte",
            f"{format_gain(loss.gain_nats)} the single-worker baseline",
        ),
        (
            "gap to centralized training",
            format_percent(loss.gap_closed, 0),
            "closed",
            f"baseline losses: single-worker {format_bpb(loss.single_worker_nats)}, "
            f"centralized {format_bpb(loss.centralized_nats)}",
        ),
        ("volunteers with equal weights", f"{letters.count('A')} of {len(nodes)}", "", "compared bit for bit"),
        (
            "compression of updates",
            f"{format_ratio(wire.fp32_bytes_per_parameter, wire.bytes_per_parameter).removesuffix(' times')}×",
            "",
            f"{wire.bytes_per_parameter:.3f} bytes per parameter, versus {wire.fp32_bytes_per_parameter:g} in fp32",
        ),
        ("weight density", format_percent(report.density), "", f"{report.num_parameters:,} trainable parameters"),
        (
            "spike rate",
            format_decimal(sum(rates) / len(rates) if rates else None),
            "",
            f"spikes per neuron per token; layers range from {min(rates, default=0):.3f} "
            f"to {max(rates, default=0):.3f}",
        ),
        ("peak memory of a volunteer", format_bytes(report.peak_rss_bytes), "", "highest RSS of any volunteer"),
        (
            "total time",
            format_duration(report.wall_seconds),
            "",
            f"volunteers {format_duration(report.swarm_seconds)}, baselines {format_duration(report.baseline_seconds)}",
        ),
    )
    items = (
        f'<div><dt>{label}</dt><dd class="value">{value}{f" <small>{unit}</small>" if unit else ""}</dd>'
        f'<dd class="detail">{detail}</dd></div>'
        for label, value, unit, detail in tiles
    )
    return f'<dl class="tiles">{"".join(items)}</dl>'


def _render_figure(plot: Plot, caption: str) -> str:
    return (
        f'<figure class="plot" id="plot-{plot.name}"><div role="img" aria-label="{_escape_line(plot.alt, 1000)}">'
        f'<div class="wide">{plot.wide}</div><div class="narrow">{plot.narrow}</div></div>'
        f"<figcaption>{caption}</figcaption></figure>"
    )


def _render_quality(report: Report) -> str:
    loss = report.loss
    ngrams = (("unigram", loss.unigram_nats), ("bigram", loss.bigram_nats))
    references = [f"{name} {format_bpb(nats)}" for name, nats in ngrams if nats]
    reference = (
        f" For comparison, the held-out losses of n-gram models are: {', '.join(references)}." if references else ""
    )
    gap = _render_figure(
        plot_gap(report),
        "Held-out loss in bits per byte (bpb); lower is better. The single-worker baseline is one volunteer that "
        "trains alone on its share of the data, for as many steps as a volunteer in the demo. The centralized baseline "
        "is one process with four times a volunteer's batch size. The gap is the difference between the losses of "
        f"the two baselines.{reference}",
    )
    if not report.history:
        return f"<section><h2>How good is the merged model?</h2>\n{gap}</section>"
    curves = _render_figure(
        plot_loss(report),
        "Curves: each volunteer's running mean of its training loss. Horizontal lines: final held-out losses.",
    )
    return (
        f"<section><h2>How good is the merged model?</h2>\n{gap}\n"
        f"<h2>Training</h2>\n{_render_legend(report)}\n{curves}\n{_render_events(report)}</section>"
    )


def _render_legend(report: Report) -> str:
    late = {node.name for node in report.nodes if node.late}
    items = []
    for number, name in enumerate(list_series_names(report)):
        dashed, note = (" dashed", " (late)") if name in late else ("", "")
        color = f"var(--series-{number % len(SERIES)})"
        items.append(
            f'<li><span class="stroke{dashed}" style="color: {color}"></span>{_escape_line(name, 32)}{note}</li>'
        )
    return f'<ul class="legend">{"".join(items)}</ul>'


def _render_events(report: Report) -> str:
    """Render the numbered list of events that the markers above the plots refer to."""
    items = []
    for number, event in enumerate(report.events, 1):
        mark = number if number <= MAX_EVENTS else "·"
        items.append(
            f"<li><b>{mark}</b><time>{event.t_s:.0f} s</time><span>{_escape_line(event.text, 120)}</span></li>"
        )
    return f'<ol class="events">{"".join(items)}</ol>' if items else ""


def _render_digests(report: Report) -> str:
    colors = assign_digest_colors(node.digest for node in report.nodes)
    letters = assign_group_letters({node.name: node.digest for node in report.nodes})
    rows = []
    for node in report.nodes:
        color, letter = f"--hue: {30 * colors[node.digest]}", letters[node.name]
        chip = f'<span class="chip" style="{color}"><b>{letter}</b>{_escape_line(node.digest, 64)}</span>'
        cells = (_render_cell("", content, "whole") for content in (chip, _describe_node(node)))
        rows.append([_render_row_header(node.name), *cells])
    caption = "A digest is a hash of a volunteer's weights. Equal letters mean bit-identical weights."
    return (
        "<section><h2>Do the volunteers agree?</h2>\n"
        f"{_render_table(caption, ('volunteer', 'digest', ''), rows)}</section>"
    )


def _describe_node(node: NodeReport) -> str:
    notes = []
    if node.killed:
        notes.append("killed, restarted")
    elif node.num_starts > 1:
        notes.append(f"{node.num_starts} starts")
    if node.late:
        notes.append("joined late")
    if node.started_from_snapshot:
        notes.append("loaded a snapshot")
    return ", ".join(notes)


def _render_traffic(report: Report) -> str:
    wire = report.wire
    fp32, encoded = wire.fp32_bytes_per_parameter, wire.bytes_per_parameter
    transport = wire.transport_bytes_per_parameter
    body = (
        "<p>After each round, a volunteer publishes a contribution: its weight update and a small signed record. "
        f"A contribution takes <b>{encoded:.3f} bytes</b> per parameter, which is {format_ratio(fp32, encoded)} less "
        f"than the {fp32:g} bytes of fp32. With all network overhead (gossip, retransmissions and handshakes), "
        f"delivering a contribution to one volunteer takes <b>{transport:.3f} bytes</b> per parameter, which is "
        f"{format_ratio(fp32, transport)} less than fp32. In total, the volunteers published "
        f"{wire.num_contributions} contributions and received {format_bytes(wire.total_bytes)}.</p>"
    )
    if report.history:
        caption = (
            "The bytes that all volunteers received, including overhead, and the size that the downloaded updates "
            "would have in fp32. The numbers above the plot refer to the events listed under Training."
        )
        body += f"\n{_render_figure(plot_traffic(report), caption)}"
    return f"<section><h2>How much traffic does training take?</h2>\n{body}</section>"


def _render_spikes(report: Report) -> str:
    tensors = "".join(
        f'<tr><th scope="row" class="mono">{_escape_line(name)}</th>'
        f'<td class="number">{format_percent(density, 2)}</td></tr>'
        for name, density in report.density_per_tensor.items()
    )
    details = (
        f"<details><summary>Density of each of the {len(report.density_per_tensor)} weight matrices</summary>"
        f'<table><thead><tr><th scope="col">tensor</th><th scope="col" class="number">density</th></tr></thead>'
        f"<tbody>{tensors}</tbody></table></details>"
    )
    caption = (
        "Each layer's spikes per neuron per token on held-out text. The weights are sparse too: "
        f"{format_percent(report.density)} of the entries of the sparse matrices are trainable (the weight density), "
        "and the rest are always zero."
    )
    return (
        f"<section><h2>How sparse is the model?</h2>\n{_render_figure(plot_spike_rates(report), caption)}\n"
        f"{details if tensors else ''}</section>"
    )


def _render_sample(report: Report) -> str:
    sample = _escape(sanitize_text(report.sample).strip("\n"))
    note = '<p class="note">A sample from the merged model, generated byte by byte.</p>'
    return f"<section><h2>What does the model generate?</h2>\n{note}\n<pre>{sample}</pre></section>"


def _render_targets(report: Report) -> str:
    rows = []
    for check in run_checks(report):
        mark = f'<span class="{"good" if check.holds else "bad"}">{"✓ yes" if check.holds else "✗ no"}</span>'
        cells = (("value", format_check_value(check)), ("target", format_target(check)), ("met", mark))
        rows.append(
            [_render_row_header(check.name), *(_render_cell(label, content, "number") for label, content in cells)]
        )
    table = _render_table(
        "The demo passes if it meets every target that is not optional.", ("metric", "#value", "#target", "#met"), rows
    )
    return f"<section><h2>Targets</h2>\n{table}</section>"


def _render_volunteers(report: Report) -> str:
    labels = ("published", "fetched", "tokens", "tokens/s", "sent", "received", "peak memory", "starts")
    rows = []
    for node in report.nodes:
        values = zip(labels, _format_node_values(node), strict=True)
        cells = (_render_cell(label, value, "number") for label, value in values)
        rows.append([_render_row_header(node.name), *cells])
    caption = (
        "The columns “published” and “fetched” count contributions. The columns “sent” and “received” include network "
        "overhead. For a restarted volunteer, the totals include its work before the restart."
    )
    headers = ("volunteer", *(f"#{label}" for label in labels))
    return f"<section><h2>Each volunteer</h2>\n{_render_table(caption, headers, rows)}</section>"


def _format_node_values(node: NodeReport) -> tuple[str, ...]:
    return (
        str(node.num_contributions),
        str(node.num_deltas_fetched),
        format_count(node.num_tokens),
        format_count(node.tokens_per_s),
        format_bytes(node.sent_bytes),
        format_bytes(node.received_bytes),
        format_bytes(node.peak_rss_bytes),
        str(node.num_starts),
    )


def _render_row_header(name: str) -> str:
    return f'<th scope="row">{_escape_line(name)}</th>'


def _render_cell(label: str, content: str, kind: str) -> str:
    """Render a table cell with the CSS class `kind`. On a phone, `label` is shown in place of the column header."""
    return f'<td class="{kind}" data-label="{label}">{content}</td>'


def _render_table(caption: str, headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a table. On a phone, each row is shown as a separate block (a card).

    Start a header with `#` to mark its column as numeric. The `#` is not shown.
    """
    top = "".join(
        f'<th scope="col"{" class=number" if head.startswith("#") else ""}>{head.removeprefix("#")}</th>'
        for head in headers
    )
    body = "".join(f"<tr>{''.join(cells)}</tr>" for cells in rows)
    return (
        f'<table class="cards"><caption>{caption}</caption><thead><tr>{top}</tr></thead><tbody>{body}</tbody></table>'
    )


def _render_footer(report: Report) -> str:
    machine = report.hardware
    versions = f"spikemesh {report.spikemesh}", f"Python {machine.python}", f"torch {machine.torch}"
    facts = (
        ("command", f'<span class="mono">{_escape_line(report.command, 400)}</span>'),
        ("run", f'<span class="mono">{_escape_line(report.run_id)}</span>'),
        ("seed", str(report.seed)),
        ("date", _escape_line(report.date)),
        ("machine", f"{_escape_line(machine.cpu)}, {machine.cores} cores, {format_bytes(machine.memory_bytes)}"),
        ("versions", ", ".join(map(_escape_line, versions))),
        ("raw data", "report.json, next to this page"),
    )
    return f"<footer><dl>{''.join(f'<dt>{name}</dt><dd>{value}</dd>' for name, value in facts)}</dl></footer>"
