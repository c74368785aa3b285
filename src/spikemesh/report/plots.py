"""The plots of the demo's report page. Each is drawn as SVG twice, for a wide and for a narrow screen.

In the demo, several *volunteers* (peer-to-peer nodes) train one *merged* model together. That model is compared with
two baselines: a single worker that trains alone, and centralized training on all data. The *gap* is the difference
between the losses of these two baselines.

Layer names are the only text in the plots that could come from an untrusted source. They are reduced to ASCII, and
matplotlib's `$...$` math syntax is turned off.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeVar

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from spikemesh.report.figures import COLORS, SERIES, make_figure_style, render_inline_svg
from spikemesh.report.formatting import format_decimal, sanitize_line
from spikemesh.report.schema import MIN_GAP_CLOSED, Report
from spikemesh.units import format_bytes, format_duration, nats_to_bits

MAX_POINTS = 240
MAX_EVENTS = 12
WIDE, NARROW = (9.2, 4.0), (4.6, 3.8)
NAN = float("nan")
Row = TypeVar("Row")


class Plot(NamedTuple):
    """A plot's wide and narrow SVG, with a description (`alt`) for screen readers."""

    name: str
    alt: str
    wide: str
    narrow: str


def list_series_names(report: Report) -> list[str]:
    """Return the names of all plotted volunteers, in the order of their colors."""
    names = [node.name for node in report.nodes]
    names += [node.name for point in report.history for node in point.nodes]
    return list(dict.fromkeys(names))


def plot_gap(report: Report) -> Plot:
    """Plot the merged model's held-out loss on a number line, between the two baselines."""
    loss = report.loss
    alt = f"Held-out loss in bits per byte, on a number line: {_describe_final_losses(report)}."
    if loss.gap_closed is not None:
        alt += f" The merged model closes {100 * loss.gap_closed:.0f} percent of the gap between the baselines."
    return _render_plot("gap", alt, report, _draw_gap, (9.2, 1.1), (4.6, 1.1))


def plot_loss(report: Report) -> Plot:
    """Plot each volunteer's training loss over time."""
    names = list_series_names(report)
    ends = ", ".join(f"{name} {value:.2f}" for name in names if (value := _get_last_loss(report, name)))
    alt = (
        f"Training loss of each volunteer over {format_duration(_get_end_s(report))}, in bits per byte, ending at "
        f"{ends or 'no value'}. Horizontal lines mark the held-out losses: {_describe_final_losses(report)}."
    )
    return _render_plot("loss", alt, report, _draw_loss)


def plot_traffic(report: Report) -> Plot:
    """Plot the bytes received over time, compared with uncompressed fp32 updates."""
    _, received, fp32 = compute_traffic(report)
    alt = (
        f"Bytes received by all volunteers over time: {format_bytes(received[-1] if received else 0)} at the end, "
        f"compared with {format_bytes(fp32[-1] if fp32 else 0)} for the same updates in fp32."
    )
    return _render_plot("traffic", alt, report, _draw_traffic)


def plot_spike_rates(report: Report) -> Plot:
    """Plot each layer's spike rate as a bar."""
    rates = ", ".join(f"{name} {format_decimal(rate)}" for name, rate in report.spike_rate.items())
    height = 0.7 + 0.34 * max(1, len(report.spike_rate))
    alt = f"Spikes per neuron per token by layer: {rates or 'none reported'}."
    return _render_plot("spikes", alt, report, _draw_spikes, (9.2, height), (4.6, height))


def compute_traffic(report: Report) -> tuple[list[float], list[float], list[float]]:
    """Return three series for the traffic plot, with one value per point in time.

    The series are the elapsed seconds, the bytes that all volunteers have received so far, and the size that the weight
    updates downloaded so far would have in fp32.
    """
    fp32_delta = report.wire.fp32_bytes_per_parameter * report.num_parameters
    received: dict[str, float] = {}
    fetched: dict[str, float] = {}
    rows = []
    for point in report.history:
        for node in point.nodes:  # A volunteer that is down reports zeros, so keep its last totals.
            received[node.name] = max(received.get(node.name, 0), node.received_bytes)
            fetched[node.name] = max(fetched.get(node.name, 0), node.num_deltas_fetched)
        rows.append((point.t_s, sum(received.values()), sum(fetched.values()) * fp32_delta))
    rows = _downsample(rows)
    return [row[0] for row in rows], [row[1] for row in rows], [row[2] for row in rows]


def _get_final_losses(report: Report) -> dict[str, float]:
    """Return the held-out losses in bits per byte, by their label in the plots."""
    loss = report.loss
    nats = {"centralized": loss.centralized_nats, "merged": loss.merged_nats, "single-worker": loss.single_worker_nats}
    return {name: nats_to_bits(value) for name, value in nats.items()}


def _describe_final_losses(report: Report) -> str:
    return ", ".join(f"{name} {value:.3f}" for name, value in _get_final_losses(report).items())


def _render_plot(
    name: str,
    alt: str,
    report: Report,
    draw: Callable[[Axes, Report, bool], None],
    wide: tuple[float, float] = WIDE,
    narrow: tuple[float, float] = NARROW,
) -> Plot:
    svgs = []
    for size, is_narrow in ((wide, False), (narrow, True)):
        key = f"{name}-{'narrow' if is_narrow else 'wide'}"
        with matplotlib.rc_context(make_figure_style(key)):
            figure = Figure(figsize=size, layout="constrained")
            draw(figure.add_subplot(), report, is_narrow)
            svgs.append(render_inline_svg(figure, key))
    return Plot(name, alt, *svgs)


def _draw_gap(axes: Axes, report: Report, narrow: bool) -> None:
    losses = _get_final_losses(report)
    axes.axis("off")
    values = _keep_finite(losses.values())
    if len(values) < 3:
        return
    low, high = min(values), max(values)
    pad = 0.16 * (high - low) or 0.1
    axes.set_xlim(low - pad, high + pad)
    axes.set_ylim(-1, 1)
    centralized, merged, single_worker = values
    target = single_worker - MIN_GAP_CLOSED * (single_worker - centralized)
    axes.plot((centralized, single_worker), (0, 0), color=COLORS["line"], linewidth=9, solid_capstyle="round")
    gain_color = COLORS["accent" if merged <= single_worker else "bad"]
    axes.plot((merged, single_worker), (0, 0), color=gain_color, linewidth=9, solid_capstyle="round")
    if not report.shortened:
        axes.plot((target, target), (-0.34, 0.34), color=COLORS["muted"], linewidth=1.4, linestyle=(0, (2, 2)))
        label = f"target: {100 * MIN_GAP_CLOSED:.0f} % of the gap"
        axes.text(target, 0.42, label, ha="center", va="bottom", color=COLORS["muted"])
    muted = COLORS["muted"]
    for value, color, size in ((centralized, muted, 7), (single_worker, muted, 7), (merged, gain_color, 12)):
        axes.plot(value, 0, "o", color=color, markersize=size, markeredgecolor=COLORS["paper"], markeredgewidth=2)
    positions = spread_labels(values, 0.2 * (high - low + 2 * pad) * (1.75 if narrow else 1))
    for (name, value), position in zip(losses.items(), positions, strict=True):
        weight = "bold" if name == "merged" else "normal"
        axes.text(position, -0.36, f"{name} {value:.3f}", ha="center", va="top", fontweight=weight)


def _draw_loss(axes: Axes, report: Report, narrow: bool) -> None:
    axes.set_ylabel("bits per byte")
    for index, name in enumerate(list_series_names(report)):
        late = any(node.late for node in report.nodes if node.name == name)
        times, losses = _get_loss_series(report, name)
        axes.plot(times, losses, color=SERIES[index % len(SERIES)], linestyle=(0, (4, 1.5)) if late else "-")
    low, high = _compute_loss_limits(report)
    axes.set_ylim(low, high)
    _draw_time_axis(axes, report)
    _draw_event_marks(axes, report)
    ends = {name: value for name, value in _get_final_losses(report).items() if low < value < high}
    strokes = {"single-worker": (0, (5, 2)), "merged": "-", "centralized": (0, (1, 1.5))}
    for name, value in ends.items():
        color = COLORS["accent" if name == "merged" else "muted"]
        axes.axhline(value, color=color, linestyle=strokes[name], linewidth=1.6, zorder=1.5)
    positions = spread_labels(list(ends.values()), 0.075 * (high - low))
    for (name, value), position in zip(ends.items(), positions, strict=True):
        _draw_end_label(axes, f"{name} {value:.3f}", position, "ink" if name == "merged" else "muted")


def _draw_traffic(axes: Axes, report: Report, narrow: bool) -> None:
    times, received, fp32 = compute_traffic(report)
    top = max([1.0, *received, *fp32])
    units = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1, "B"))
    unit, unit_name = next((size, name) for size, name in units if top >= size)
    axes.set_ylabel(unit_name)
    lines = (("as fp32", fp32, "muted"), ("received", received, "accent"))
    for _, values, color in lines:
        scaled = [value / unit for value in values]
        axes.plot(times, scaled, color=COLORS[color])
        axes.fill_between(times, scaled, color=COLORS[color], alpha=0.14, linewidth=0)
    axes.set_ylim(0, 1.12 * top / unit)
    _draw_time_axis(axes, report)
    _draw_event_marks(axes, report)
    if times:
        positions = spread_labels([fp32[-1] / unit, received[-1] / unit], 0.15 * top / unit)
        for (name, values, color), position in zip(lines, positions, strict=True):
            _draw_end_label(
                axes, f"{name}\n{format_bytes(values[-1])}", position, "ink" if color == "accent" else "muted"
            )


def _draw_spikes(axes: Axes, report: Report, narrow: bool) -> None:
    names = [
        sanitize_line(name, 14 if narrow else 28).encode("ascii", "replace").decode() for name in report.spike_rate
    ]
    rates = [rate if math.isfinite(rate) else 0.0 for rate in report.spike_rate.values()]
    rows = range(len(rates))
    axes.barh(rows, rates, height=0.62, color=COLORS["accent"])
    for row, rate in zip(rows, rates, strict=True):
        axes.annotate(f"{rate:.3f}", (rate, row), xytext=(6, 0), textcoords="offset points", va="center")
    axes.set_yticks(rows, names)
    axes.tick_params(axis="y", length=0, labelcolor=COLORS["ink"])
    axes.invert_yaxis()
    axes.set_xlim(0, 1.2 * max([0.01, *rates]))
    axes.grid(False, axis="y")
    axes.xaxis.set_major_locator(MaxNLocator(4 if narrow else 8))
    axes.set_xlabel("spikes per neuron per token")


def _draw_time_axis(axes: Axes, report: Report) -> None:
    axes.set_xlim(0, max(1.0, _get_end_s(report)))
    axes.set_xlabel("seconds since the volunteers started")


def _draw_event_marks(axes: Axes, report: Report) -> None:
    """Draw a vertical line at each event, labeled with its number in the page's event list."""
    end = max(1.0, _get_end_s(report))
    events = report.events[:MAX_EVENTS]
    positions = spread_labels([min(max(event.t_s, 0.0), end) for event in events], 0.05 * end)
    for index, (event, position) in enumerate(zip(events, positions, strict=True), 1):
        axes.axvline(event.t_s, color=COLORS["muted"], linewidth=0.8, linestyle=(0, (1, 2)), zorder=1)
        axes.annotate(
            str(index),
            (position, 1.0),
            xycoords=("data", "axes fraction"),
            xytext=(0, 3),
            textcoords="offset points",
            ha="center",
            fontsize=9,
            fontweight="bold",
            color=COLORS["muted"],
        )


def _draw_end_label(axes: Axes, text: str, y: float, color: str) -> None:
    axes.annotate(
        text,
        (1.0, y),
        xycoords=("axes fraction", "data"),
        xytext=(6, 0),
        textcoords="offset points",
        va="center",
        color=COLORS[color],
        fontweight="bold" if color == "ink" else "normal",
    )


def _get_loss_series(report: Report, name: str) -> tuple[list[float], list[float]]:
    """Return a volunteer's times and training losses in bits per byte, with NaN losses while it was down."""
    rows = [
        (point.t_s, NAN if node.loss_nats is None or node.state == "down" else nats_to_bits(node.loss_nats))
        for point in report.history
        for node in point.nodes
        if node.name == name
    ]
    rows = _downsample(rows)
    return [row[0] for row in rows], [row[1] for row in rows]


def _get_last_loss(report: Report, name: str) -> float | None:
    losses = _keep_finite(_get_loss_series(report, name)[1])
    return losses[-1] if losses else None


def _compute_loss_limits(report: Report) -> tuple[float, float]:
    """Return the y range. It excludes the high initial losses, so that the rest of each curve does not look flat."""
    final_losses = _keep_finite(_get_final_losses(report).values()) or [nats_to_bits(2.0)]
    curves = [value for name in list_series_names(report) for value in _keep_finite(_get_loss_series(report, name)[1])]
    ceiling = 1.5 * max(final_losses)
    low, high = min(final_losses + curves), max([*final_losses, *(value for value in curves if value <= ceiling)])
    return low - 0.06 * (high - low), high + 0.06 * (high - low) + 1e-6


def _get_end_s(report: Report) -> float:
    return max((point.t_s for point in report.history), default=0.0)


def _keep_finite(values: Iterable[float]) -> list[float]:
    return [value for value in values if math.isfinite(value)]


def _downsample(rows: Sequence[Row]) -> list[Row]:
    """Return at most `MAX_POINTS` evenly spaced rows, including the last one."""
    step = -(-len(rows) // MAX_POINTS) or 1
    return list(reversed(rows[::-1][::step]))


def spread_labels(values: Sequence[float], min_distance: float) -> list[float]:
    """Return positions close to `values` that are at least `min_distance` apart, so that labels do not overlap."""
    order = sorted(range(len(values)), key=lambda index: values[index])
    groups: list[list[int]] = []
    positions: dict[int, float] = {}
    for index in order:
        groups.append([index])
        while True:
            group = groups[-1]
            center = sum(values[member] for member in group) / len(group)
            for rank, member in enumerate(group):
                positions[member] = center + (rank - (len(group) - 1) / 2) * min_distance
            if len(groups) < 2 or positions[group[0]] - positions[groups[-2][-1]] >= min_distance - 1e-12:
                break
            groups[-2:] = [groups[-2] + group]
    return [positions[index] for index in range(len(values))]
