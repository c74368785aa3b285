"""`report.html`: one self-contained page. No script, nothing loaded, and every text from outside escaped.

Text from outside passes through `_text` (one line) or, for the sample, `_escape(printable(...))`; nothing else does.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape as _escape

from spikemesh.report.figures import SERIES
from spikemesh.report.formatting import (
    assign_digest_colors,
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
    """The whole page."""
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
    models = len({node.digest for node in report.nodes})
    return f"{_spell_number(len(report.nodes))} volunteers, {_spell_number(models).lower()} model{'' if models == 1 else 's'}"


def _spell_number(count: int) -> str:
    return NUMBER_WORDS[count] if count < len(NUMBER_WORDS) else str(count)


def _render_header(report: Report) -> str:
    failed = sum(check.is_required and not check.holds for check in run_checks(report))
    required = sum(check.is_required for check in run_checks(report))
    verdict = f"{failed} of {required} bars not met" if failed else f"All {required} bars met"
    verdict += " (those of any length)" if report.shortened else ""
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
        f"A spiking language model with {report.num_parameters:,} alive weights, trained by gossip and without a "
        f"server: {report.num_rounds} rounds of {report.inner_steps} steps."
    ]
    if killed:
        sentences.append(
            f"{_spell_number(killed)} {'was' if killed == 1 else 'were'} killed mid-way and started again."
        )
    if late:
        snapshot = " from a peer's snapshot" if any(node.started_from_snapshot for node in report.nodes) else ""
        sentences.append(f"{_spell_number(late)} joined late{snapshot}.")
    same = run_checks(report)[0].holds
    sentences.append("All ended with the same weights, to the bit." if same else "They ended with different weights.")
    return " ".join(sentences)


def _render_tiles(report: Report) -> str:
    loss, wire, nodes = report.loss, report.wire, report.nodes
    letters = list(assign_group_letters({node.name: node.digest for node in nodes}).values())
    rates = list(report.spike_rate.values())
    tiles = (
        (
            "held-out loss, merged",
            f"{loss.merged_nats:.3f}",
            "nats/byte",
            f"{format_gain(loss.single_worker_nats - loss.merged_nats)} a lone volunteer",
        ),
        (
            "gap to the joint run",
            format_percent(loss.gap_closed, 0),
            "closed",
            f"lone {loss.single_worker_nats:.3f}, joint {loss.centralized_nats:.3f}",
        ),
        ("same digest", f"{letters.count('A')} of {len(nodes)}", "", "compared to the bit"),
        (
            "smaller than fp32",
            f"{format_ratio(wire.fp32_bytes_per_parameter, wire.bytes_per_parameter).removesuffix(' times')}×",
            "",
            f"{wire.bytes_per_parameter:.3f} bytes per coordinate and contribution",
        ),
        (
            "weights alive",
            format_percent(report.density),
            "",
            f"{report.num_parameters:,} alive coordinates",
        ),
        (
            "spike rate",
            format_decimal(sum(rates) / len(rates) if rates else None),
            "",
            f"mean of layers, {min(rates, default=0):.3f} to {max(rates, default=0):.3f}",
        ),
        ("peak memory of a volunteer", format_bytes(report.peak_rss_bytes), "", "largest resident size"),
        (
            "time in all",
            format_duration(report.wall_seconds),
            "",
            f"training {format_duration(report.train_seconds)}, baselines {format_duration(report.baseline_seconds)}",
        ),
    )
    items = (
        f'<div><dt>{label}</dt><dd class="value">{value}{f" <small>{unit}</small>" if unit else ""}</dd>'
        f'<dd class="beside">{detail}</dd></div>'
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
    scale = [
        f"{name} {value:.3f}" for name, value in (("unigram", loss.unigram_nats), ("bigram", loss.bigram_nats)) if value
    ]
    reference = f" For scale, on the same files: {', '.join(scale)}." if scale else ""
    gap = _render_figure(
        plot_gap(report),
        "Held-out loss in nats per byte, lower is better. Lone: one volunteer on its share of the text for the same "
        f"number of steps. Joint: one run with four times the batch.{reference}",
    )
    if not report.history:
        return f"<section><h2>How good is the merged model?</h2>\n{gap}</section>"
    curves = _render_figure(
        plot_loss(report),
        "Curves: each volunteer's running mean on its own text. Horizontal lines: held-out losses at the end.",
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
    """The list that the numbers on top of the plots refer to."""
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
        rows.append(
            [
                _render_row_header(node.name),
                _render_cell("", chip, "whole"),
                _render_cell("", _describe_node(node), "whole"),
            ]
        )
    caption = "Digest of the merged weights at each volunteer. Equal letter and colour: equal to the bit."
    return f"<section><h2>Do they agree?</h2>\n{_render_table(caption, ('volunteer', 'digest', ''), rows)}</section>"


def _describe_node(node: NodeReport) -> str:
    notes = []
    if node.killed:
        notes.append("killed, restarted")
    elif node.num_starts > 1:
        notes.append(f"{node.num_starts} starts")
    if node.late:
        notes.append("joined late")
    if node.started_from_snapshot:
        notes.append(f"snapshot, {node.num_attestations} vouching")
    return ", ".join(notes)


def _render_traffic(report: Report) -> str:
    wire = report.wire
    fp32 = wire.fp32_bytes_per_parameter
    paragraph = (
        f"<p>A contribution costs <b>{wire.bytes_per_parameter:.3f} bytes</b> per alive coordinate, delta and signed "
        f"record together: {format_ratio(fp32, wire.bytes_per_parameter)} less than fp32 ({fp32:g} bytes). With gossip, "
        f"repeats and handshakes counted at the transport it is <b>{wire.transport_bytes_per_parameter:.3f} bytes</b> "
        f"for each receiver, {format_ratio(fp32, wire.transport_bytes_per_parameter)} less. "
        f"{wire.num_contributions} contributions, {format_bytes(wire.total_bytes)} received in all.</p>"
    )
    if not report.history:
        return f"<section><h2>What does it cost to talk?</h2>\n{paragraph}</section>"
    caption = (
        "Bytes received by all volunteers together, everything included, against the same deltas sent as fp32. "
        "Numbers on top are the events listed above."
    )
    return f"<section><h2>What does it cost to talk?</h2>\n{paragraph}\n{_render_figure(plot_traffic(report), caption)}</section>"


def _render_spikes(report: Report) -> str:
    tensors = "".join(
        f'<tr><th scope="row" class="mono">{_escape_line(name)}</th><td class="number">{format_percent(density, 2)}</td></tr>'
        for name, density in report.density_per_tensor.items()
    )
    details = (
        f"<details><summary>Density of each of {len(report.density_per_tensor)} weight matrices</summary>"
        f'<table><thead><tr><th scope="col">tensor</th><th scope="col" class="number">may be non-zero</th></tr></thead>'
        f"<tbody>{tensors}</tbody></table></details>"
    )
    caption = (
        f"Share of neurons that spike in a step, on held-out text. Weight density is {format_percent(report.density)}."
    )
    return (
        f"<section><h2>How sparse is it?</h2>\n{_render_figure(plot_spike_rates(report), caption)}\n"
        f"{details if tensors else ''}</section>"
    )


def _render_sample(report: Report) -> str:
    sample = _escape(sanitize_text(report.sample).strip("\n"))
    note = '<p class="note">A sample from the merged model, drawn byte by byte.</p>'
    return f"<section><h2>What does it write?</h2>\n{note}\n<pre>{sample}</pre></section>"


def _render_targets(report: Report) -> str:
    rows = []
    for check in run_checks(report):
        mark = f'<span class="{"good" if check.holds else "bad"}">{"✓ yes" if check.holds else "✗ no"}</span>'
        cells = (("value", format_check_value(check)), ("bar", format_target(check)), ("met", mark))
        rows.append(
            [_render_row_header(check.name), *(_render_cell(label, content, "number") for label, content in cells)]
        )
    heads = ("fact", "#value", "#bar", "#met")
    return f"<section><h2>Bars</h2>\n{_render_table('What this demonstration is held against.', heads, rows)}</section>"


def _render_volunteers(report: Report) -> str:
    labels = ("published", "fetched", "tokens", "tokens/s", "sent", "received", "peak memory", "starts")
    rows = []
    for node in report.nodes:
        cells = (
            _render_cell(label, amount, "number")
            for label, amount in zip(labels, _format_node_values(node), strict=True)
        )
        rows.append([_render_row_header(node.name), *cells])
    caption = "Published and fetched count contributions. Bytes are the transport’s, over all starts."
    heads = ("volunteer", *(f"#{label}" for label in labels))
    return f"<section><h2>Each volunteer</h2>\n{_render_table(caption, heads, rows)}</section>"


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
    return f'<td class="{kind}" data-label="{label}">{content}</td>'


def _render_table(caption: str, headers: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table that turns into cards on a phone. A head that starts with # stands over numbers."""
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
    facts = (
        ("command", f'<span class="mono">{_escape_line(report.command, 400)}</span>'),
        ("run", f'<span class="mono">{_escape_line(report.run_id)}</span>'),
        ("seed", str(report.seed)),
        ("date", _escape_line(report.date)),
        ("machine", f"{_escape_line(machine.cpu)}, {machine.cores} cores, {format_bytes(machine.memory_bytes)}"),
        (
            "versions",
            f"spikemesh {_escape_line(report.spikemesh)}, Python {_escape_line(machine.python)}, torch {_escape_line(machine.torch)}",
        ),
        ("numbers", "report.json beside this page"),
    )
    return f"<footer><dl>{''.join(f'<dt>{name}</dt><dd>{value}</dd>' for name, value in facts)}</dl></footer>"
