"""Write the demo's report as `report.json` and `report.html`, and print its summary in the terminal.

In the demo, several *volunteers* (peer-to-peer nodes) train one model together. A *digest* is a hash of a volunteer's
weights. A *contribution* is one volunteer's published weight update from one round. `schema.py` defines the report's
fields and the demo's *targets*, which are the limits that the measured values should meet.
"""

from __future__ import annotations

import textwrap
from pathlib import Path

import msgspec
from rich.console import Console, RenderableType
from rich.table import Table
from rich.text import Text

from spikemesh.errors import InvalidData, StoreError
from spikemesh.files import write_file_atomic
from spikemesh.report.formatting import format_bpb, format_decimal, format_percent, sanitize_line, sanitize_text
from spikemesh.report.schema import DIGESTS, ENCODED, GAIN, GAP, MEMORY, MERGED, TIME, TRANSPORT, Report, run_checks
from spikemesh.report.wording import describe_shortening, format_check, format_check_suffix, format_gain, format_ratio
from spikemesh.units import format_bytes, format_duration

JSON_NAME = "report.json"
PAGE_NAME = "report.html"
LABEL_WIDTH = 16
SAMPLE_WIDTH = 100
MAX_SAMPLE_LINES = 16
SAMPLE_PREFIX = "│ "


def write_report(folder: Path, report: Report) -> tuple[Path, Path]:
    """Write `report.json` and then `report.html` into `folder`, each atomically, and return both paths.

    Unpaired Unicode surrogates in `report.sample` and `report.command` are replaced, because UTF-8 cannot encode them.

    Raises:
        StoreError: If a file cannot be written. A full disk raises its subclass `StoreFull`.
    """
    sample, command = _replace_surrogates(report.sample), _replace_surrogates(report.command)
    report = msgspec.structs.replace(report, sample=sample, command=command)
    data = msgspec.json.format(msgspec.json.encode(report), indent=1)
    write_file_atomic(folder / JSON_NAME, data + b"\n")
    from spikemesh.report.page import render_page  # Imported late, because matplotlib takes a second to load.

    write_file_atomic(folder / PAGE_NAME, render_page(report).encode("utf-8", "replace"))
    return folder / JSON_NAME, folder / PAGE_NAME


def read_report(folder: Path) -> Report:
    """Read the report in `folder`. Raise `StoreError` if it is missing and `InvalidData` if it is invalid."""
    path = folder / JSON_NAME
    try:
        data = path.read_bytes()
    except OSError as error:
        raise StoreError(f"There is no report at {path} ({error.strerror}). Let the demo finish first.") from error
    try:
        return msgspec.json.decode(data, type=Report)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InvalidData(
            f"{path} is not a report that this version can read ({error}). Run the demo again."
        ) from error


def _replace_surrogates(text: str) -> str:
    return text.encode("utf-8", "replace").decode()


def format_summary_lines(report: Report) -> list[str]:
    """Format the summary as plain text, with one result and its target per line."""
    return [f"{label:<{LABEL_WIDTH}}{text}" for label, text in _make_rows(report)]


def show_report(folder: Path, report: Report, console: Console | None = None) -> None:
    """Print the summary, whether all targets are met, and the path of the HTML report in `folder`."""
    output = console or Console()
    output.print(render_summary(report))
    failed = [check.name for check in run_checks(report) if check.is_required and not check.holds]
    verdict = f"not met: {'; '.join(failed)}" if failed else "all met"
    output.print(f"{'targets':<{LABEL_WIDTH}}{verdict}", markup=False)
    output.print(f"{'report':<{LABEL_WIDTH}}{folder / PAGE_NAME}", markup=False, highlight=False, soft_wrap=True)


def render_summary(report: Report) -> RenderableType:
    """Render the summary as a colored two-column table, in which long lines wrap next to their label."""
    table = Table.grid(padding=(0, 1))
    table.add_column(style="bold", no_wrap=True)
    table.add_column(overflow="fold")
    for label, text in _make_rows(report):
        table.add_row(Text(label), _highlight(text))
    return table


def _highlight(text: str) -> Text:
    line = Text(text)
    if text.startswith(SAMPLE_PREFIX):
        return line
    line.highlight_regex(r"target: [^✓✗]*", "dim")
    line.highlight_words(["✓"], "bold green")
    line.highlight_words(["✗"], "bold red")
    return line


def _make_rows(report: Report) -> list[tuple[str, str]]:
    """Return the summary's (label, text) rows. A continuation row has an empty label."""
    return [
        ("run", f"{sanitize_line(report.run_id, 64)} · seed {report.seed}"),
        ("model", f"{report.num_weights:,} weights, of which {report.num_parameters:,} are trainable"),
        *([("length", describe_shortening(report.length))] if report.length and report.shortened else []),
        *_make_digest_rows(report),
        *_make_loss_rows(report),
        *_make_wire_rows(report),
        ("density", f"{format_percent(report.density)} of the entries of the sparse weight matrices are trainable"),
        *_make_spike_rows(report),
        *_make_cost_rows(report),
        *_make_sample_rows(report.sample),
    ]


def _make_digest_rows(report: Report) -> list[tuple[str, str]]:
    digest_check = next(check for check in run_checks(report) if check.name == DIGESTS)
    num_digests = len({node.digest for node in report.nodes})
    verdict = "1 digest (hash of the weights)" if digest_check.holds else f"{num_digests} distinct digests"
    lines = [("digests", f"{len(report.nodes)} volunteers ended with {verdict} · {format_check(digest_check)}")]
    for node in report.nodes:
        notes = [
            *(["killed and restarted"] if node.killed else []),
            *(["joined late"] if node.late else []),
            *(["loaded a snapshot"] if node.started_from_snapshot else []),
        ]
        name = sanitize_line(node.name, LABEL_WIDTH - 3)
        lines.append((f"  {name}", sanitize_line(node.digest, 64) + (f" · {', '.join(notes)}" if notes else "")))
    return lines


def _make_loss_rows(report: Report) -> list[tuple[str, str]]:
    loss = report.loss
    gap = (
        ""
        if loss.gap_closed is None
        else f"{format_percent(loss.gap_closed)} of the way from single-worker to centralized"
    )
    ngrams = (("unigram", loss.unigram_nats), ("bigram", loss.bigram_nats))
    references = [f"{name} {format_bpb(nats)} bpb" for name, nats in ngrams if nats is not None]
    gain = f"the merged model is {format_gain(loss.gain_nats)} that{format_check_suffix(report, GAIN)}"
    return [
        (
            "held-out loss",
            f"{format_bpb(loss.merged_nats)} bits per byte (bpb) for the merged model"
            f"{format_check_suffix(report, MERGED)}",
        ),
        ("  single-worker", f"{format_bpb(loss.single_worker_nats)} bpb for one volunteer alone; {gain}"),
        (
            "  centralized",
            f"{format_bpb(loss.centralized_nats)} bpb for one process with four times a volunteer's batch size",
        ),
        *([("  gap closed", f"{gap}{format_check_suffix(report, GAP)}")] if gap else []),
        *([("  n-gram models", ", ".join(references))] if references else []),
    ]


def _make_wire_rows(report: Report) -> list[tuple[str, str]]:
    """Return the rows about network traffic."""
    wire = report.wire
    fp32, encoded = wire.fp32_bytes_per_parameter, wire.bytes_per_parameter
    transport = wire.transport_bytes_per_parameter
    return [
        (
            "update size",
            f"{encoded:.3f} bytes per parameter in each update, "
            f"{format_ratio(fp32, encoded)} smaller than fp32 ({fp32:g} bytes){format_check_suffix(report, ENCODED)}",
        ),
        (
            "  transport",
            f"{transport:.3f} bytes per parameter for each download, with network overhead, "
            f"{format_ratio(fp32, transport)} smaller than fp32{format_check_suffix(report, TRANSPORT)}",
        ),
        (
            "  total",
            f"{wire.num_contributions} updates published, {format_bytes(wire.total_bytes)} received by the volunteers",
        ),
    ]


def _make_spike_rows(report: Report) -> list[tuple[str, str]]:
    """Return one row per layer."""
    rates = [(sanitize_line(name, 32), format_decimal(rate)) for name, rate in report.spike_rate.items()]
    width = max((len(name) for name, _ in rates), default=0)
    lines = [f"{name:<{width}}  {rate} spikes per neuron per token" for name, rate in rates]
    return [("spike rate" if index == 0 else "", line) for index, line in enumerate(lines)]


def _make_cost_rows(report: Report) -> list[tuple[str, str]]:
    memory, train_time = format_bytes(report.peak_rss_bytes), format_duration(report.train_seconds)
    return [
        ("memory", f"{memory} peak in the volunteer that used the most{format_check_suffix(report, MEMORY)}"),
        ("time", f"{train_time} of training, baselines included{format_check_suffix(report, TIME)}"),
        (
            "",
            f"{format_duration(report.wall_seconds)} in total, startup included: "
            f"{format_duration(report.swarm_seconds)} for the volunteers, "
            f"{format_duration(report.baseline_seconds)} for both baselines",
        ),
    ]


def _make_sample_rows(sample: str) -> list[tuple[str, str]]:
    lines: list[str] = []
    for line in sanitize_text(sample).strip("\n").expandtabs(4).split("\n"):
        lines += textwrap.wrap(line, SAMPLE_WIDTH, drop_whitespace=False, replace_whitespace=False) or [""]
    visible = [*lines[:MAX_SAMPLE_LINES], "…"] if len(lines) > MAX_SAMPLE_LINES else lines
    return [("text sample" if index == 0 else "", f"{SAMPLE_PREFIX}{line}") for index, line in enumerate(visible)]
