"""The plots of the report page: matplotlib SVG, each drawn for a wide and for a narrow screen.

Text from outside stays out of the plots, but for layer names, which are reduced to ASCII and never read as formulas.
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
from spikemesh.units import format_bytes, format_duration

MAX_POINTS = 240
MAX_EVENTS = 12
WIDE, NARROW = (9.2, 4.0), (4.6, 3.8)
NAN = float("nan")
Row = TypeVar("Row")


class Plot(NamedTuple):
    """One plot, twice. `alt` says in words what it shows."""

    name: str
    alt: str
    wide: str
    narrow: str


def list_series_names(report: Report) -> list[str]:
    """Every volunteer that is drawn, in the order of its colours."""
    names = [node.name for node in report.nodes]
    names += [node.name for point in report.history for node in point.nodes]
    return list(dict.fromkeys(names))


def plot_gap(report: Report) -> Plot:
    loss = report.loss
    alt = (
        f"Held-out loss on a line: joint {loss.centralized_nats:.3f}, merged {loss.merged_nats:.3f}, lone {loss.single_worker_nats:.3f} nats per "
        "byte."
    )
    if loss.gap_closed is not None:
        alt += f" The merged model closes {100 * loss.gap_closed:.0f} percent of the gap."
    return _render_plot("gap", alt, report, _draw_gap, (9.2, 1.1), (4.6, 1.1))


def plot_loss(report: Report) -> Plot:
    loss = report.loss
    ends = ", ".join(
        f"{name} {value:.2f}" for name in list_series_names(report) if (value := _get_last_loss(report, name))
    )
    alt = (
        f"Training loss of each volunteer over {format_duration(_get_end_s(report))}, nats per byte, ending at "
        f"{ends or 'nothing'}; horizontal lines at the held-out losses lone {loss.single_worker_nats:.3f}, merged {loss.merged_nats:.3f}, "
        f"joint {loss.centralized_nats:.3f}."
    )
    return _render_plot("loss", alt, report, _draw_loss)


def plot_traffic(report: Report) -> Plot:
    _, received, fp32 = compute_traffic(report)
    alt = (
        f"Bytes received by all volunteers over time: {format_bytes(received[-1] if received else 0)} at the end, "
        f"where the same deltas in fp32 would have been {format_bytes(fp32[-1] if fp32 else 0)}."
    )
    return _render_plot("traffic", alt, report, _draw_traffic)


def plot_spike_rates(report: Report) -> Plot:
    rates = ", ".join(f"{name} {format_decimal(rate)}" for name, rate in report.spike_rate.items())
    height = 0.7 + 0.34 * max(1, len(report.spike_rate))
    return _render_plot(
        "spikes",
        f"Spikes per neuron and step by layer: {rates or 'none reported'}.",
        report,
        _draw_spikes,
        (9.2, height),
        (4.6, height),
    )


def compute_traffic(report: Report) -> tuple[list[float], list[float], list[float]]:
    """Seconds, bytes received by all, and bytes that the deltas they fetched would have been in fp32."""
    fp32_delta = report.wire.fp32_bytes_per_parameter * report.num_parameters
    received: dict[str, float] = {}
    fetched: dict[str, float] = {}
    rows = []
    for point in report.history:
        for node in point.nodes:  # a volunteer that is down keeps what it had
            received[node.name] = max(received.get(node.name, 0), node.received_bytes)
            fetched[node.name] = max(fetched.get(node.name, 0), node.num_deltas_fetched)
        rows.append((point.t_s, sum(received.values()), sum(fetched.values()) * fp32_delta))
    rows = _downsample(rows)
    return [row[0] for row in rows], [row[1] for row in rows], [row[2] for row in rows]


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
    loss = report.loss
    axes.axis("off")
    values = _keep_finite((loss.centralized_nats, loss.merged_nats, loss.single_worker_nats))
    if len(values) < 3:
        return
    low, high = min(values), max(values)
    pad = 0.16 * (high - low) or 0.1
    axes.set_xlim(low - pad, high + pad)
    axes.set_ylim(-1, 1)
    target = loss.single_worker_nats - MIN_GAP_CLOSED * (loss.single_worker_nats - loss.centralized_nats)
    axes.plot(
        (loss.centralized_nats, loss.single_worker_nats),
        (0, 0),
        color=COLORS["line"],
        linewidth=9,
        solid_capstyle="round",
    )
    gain = COLORS["accent" if loss.merged_nats <= loss.single_worker_nats else "bad"]
    axes.plot((loss.merged_nats, loss.single_worker_nats), (0, 0), color=gain, linewidth=9, solid_capstyle="round")
    if not report.shortened:
        axes.plot((target, target), (-0.34, 0.34), color=COLORS["muted"], linewidth=1.4, linestyle=(0, (2, 2)))
        axes.text(
            target, 0.42, f"needed: {100 * MIN_GAP_CLOSED:.0f} %", ha="center", va="bottom", color=COLORS["muted"]
        )
    for name, value, size in (
        ("joint", loss.centralized_nats, 7),
        ("lone", loss.single_worker_nats, 7),
        ("merged", loss.merged_nats, 12),
    ):
        color = gain if name == "merged" else COLORS["muted"]
        axes.plot(value, 0, "o", color=color, markersize=size, markeredgecolor=COLORS["paper"], markeredgewidth=2)
    positions = spread_labels(values, 0.17 * (high - low + 2 * pad) * (1.75 if narrow else 1))
    for name, value, position in zip(("joint", "merged", "lone"), values, positions, strict=True):
        weight = "bold" if name == "merged" else "normal"
        axes.text(position, -0.36, f"{name} {value:.3f}", ha="center", va="top", fontweight=weight)


def _draw_loss(axes: Axes, report: Report, narrow: bool) -> None:
    axes.set_ylabel("nats per byte")
    for number, name in enumerate(list_series_names(report)):
        late = any(node.late for node in report.nodes if node.name == name)
        times, losses = _get_loss_series(report, name)
        axes.plot(times, losses, color=SERIES[number % len(SERIES)], linestyle=(0, (4, 1.5)) if late else "-")
    low, high = _compute_loss_limits(report)
    axes.set_ylim(low, high)
    _draw_time_axis(axes, report)
    _draw_event_marks(axes, report)
    loss = report.loss
    ends = {"lone": loss.single_worker_nats, "merged": loss.merged_nats, "joint": loss.centralized_nats}
    ends = {name: value for name, value in ends.items() if low < value < high}
    strokes = {"lone": (0, (5, 2)), "merged": "-", "joint": (0, (1, 1.5))}
    for name, value in ends.items():
        color = COLORS["accent" if name == "merged" else "muted"]
        axes.axhline(value, color=color, linestyle=strokes[name], linewidth=1.6, zorder=1.5)
    positions = spread_labels(list(ends.values()), 0.075 * (high - low))
    for (name, value), position in zip(ends.items(), positions, strict=True):
        _draw_end_label(axes, f"{name} {value:.3f}", position, "ink" if name == "merged" else "muted")


def _draw_traffic(axes: Axes, report: Report, narrow: bool) -> None:
    times, received, fp32 = compute_traffic(report)
    top = max([1.0, *received, *fp32])
    unit, unit_name = next(
        (size, name) for size, name in ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1, "B")) if top >= size
    )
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
    axes.set_xlabel("spikes per neuron and step")


def _draw_time_axis(axes: Axes, report: Report) -> None:
    axes.set_xlim(0, max(1.0, _get_end_s(report)))
    axes.set_xlabel("seconds since the start of the swarm")


def _draw_event_marks(axes: Axes, report: Report) -> None:
    """A line at each event, with its number in the page's list on top."""
    end = max(1.0, _get_end_s(report))
    events = report.events[:MAX_EVENTS]
    positions = spread_labels([min(max(event.t_s, 0.0), end) for event in events], 0.05 * end)
    for number, (event, position) in enumerate(zip(events, positions, strict=True), 1):
        axes.axvline(event.t_s, color=COLORS["muted"], linewidth=0.8, linestyle=(0, (1, 2)), zorder=1)
        axes.annotate(
            str(number),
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
    rows = [
        (point.t_s, NAN if node.loss_nats is None or node.state == "down" else node.loss_nats)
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
    """From a little under the best to where learning starts to show: the first steps would squeeze all the rest."""
    loss = report.loss
    final_losses = _keep_finite((loss.merged_nats, loss.single_worker_nats, loss.centralized_nats)) or [2.0]
    curves = [value for name in list_series_names(report) for value in _keep_finite(_get_loss_series(report, name)[1])]
    ceiling = 1.5 * max(final_losses)
    low, high = min(final_losses + curves), max([*final_losses, *(value for value in curves if value <= ceiling)])
    return low - 0.06 * (high - low), high + 0.06 * (high - low) + 1e-6


def _get_end_s(report: Report) -> float:
    return max((point.t_s for point in report.history), default=0.0)


def _keep_finite(values: Iterable[float]) -> list[float]:
    return [value for value in values if math.isfinite(value)]


def _downsample(rows: Sequence[Row]) -> list[Row]:
    """At most `MAX_POINTS` of the rows, evenly, the last one among them."""
    step = -(-len(rows) // MAX_POINTS) or 1
    return list(reversed(rows[::-1][::step]))


def spread_labels(values: Sequence[float], min_distance: float) -> list[float]:
    """`values` moved as little as needed to stand at least `apart` from each other; the order stays."""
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
