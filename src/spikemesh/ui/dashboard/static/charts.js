// Line charts (uPlot), the bands that show agreement, and spike rasters.

const CHART_HEIGHT = 200;
const MARK_LABEL_WIDTH = 22;
const DIGEST_COLORS = ["orange", "purple", "teal", "pink"];

/** Return a y range that ignores the first tenth of the points, where a new model's loss would flatten the rest. */
function rangeAfterStart(plot, min, max) {
  const start = Math.floor(plot.data[0].length / 10);
  const later = plot.data.slice(1).flatMap((series) => series.slice(start).filter((y) => y != null));
  return uPlot.rangeNum(min ?? 0, later.length ? Math.max(...later) : (max ?? 1), 0.1, true);
}

/** A uPlot chart that follows the width of its container and the color scheme. */
class LineChart {
  constructor(id, { xLabel, isTime, series, formatY, formatTick, tickWidth, cropsStart, rangeX, hooks = {} }) {
    const container = byId(id);
    const line = { stroke: () => cssColor("line"), width: 1 };
    const axis = { stroke: () => cssColor("muted"), grid: line, ticks: line, font: "12px system-ui, sans-serif" };
    // In a narrow range, rounding gives neighboring ticks the same label.
    const ticks = (format) => (_, values) =>
      values.map(format).map((label, index, labels) => (label === labels[index - 1] ? "" : label));
    const formatX = isTime ? formatTime : formatCount;
    // Away from the pointer, the legend shows the latest value.
    const legend = (format) => (plot, value, index, point) =>
      format(point == null ? plot.data[index]?.findLast((y) => y != null) : value);
    const options = {
      width: container.clientWidth,
      height: CHART_HEIGHT,
      padding: [8, 24, 0, 0],
      scales: { x: { time: isTime, range: rangeX }, y: cropsStart ? { range: rangeAfterStart } : {} },
      hooks,
      cursor: { drag: { x: false, y: false }, y: false },
      legend: { markers: { width: 0, fill: (_, index) => (index ? cssColor(series[index - 1].color) : null) } },
      axes: [
        { ...axis, size: 30, space: isTime ? 110 : 70, values: ticks(formatX) },
        { ...axis, size: tickWidth, values: ticks(formatTick) },
      ],
      series: [
        { label: xLabel, value: legend(formatX) },
        ...series.map(({ label, color, width, hasMarkers = false }) => ({
          label,
          width,
          stroke: () => cssColor(color),
          points: { show: hasMarkers, fill: () => cssColor(color) },
          value: legend(formatY),
        })),
      ],
    };
    this.plot = new uPlot(options, [[], ...series.map(() => [])], container);
    new ResizeObserver(() => this.plot.setSize({ width: container.clientWidth, height: CHART_HEIGHT })).observe(
      container,
    );
  }

  /** Show rows of [x, ...y], where x ascends. `null` is a gap in a line, and `undefined` is skipped. */
  show(rows) {
    this.plot.setData(this.plot.series.map((_, column) => rows.map((row) => row[column])));
  }
}

const lossChart = {
  series: [
    { label: "training", color: "teal", width: 1.25 },
    { label: "held-out", color: "blue", width: 2.5 },
  ],
  formatY: formatLoss,
  tickWidth: 52,
  cropsStart: true,
  formatTick: (value) => String(Number(value.toPrecision(4))),
};

/** The validation curve, with a numbered line for each change of the run's settings, and the list of those changes. */
class ValidationChart {
  changes = [];

  constructor() {
    this.chart = new LineChart("validation", {
      ...lossChart,
      series: [{ label: "validation", color: "blue", width: 2, hasMarkers: true }],
      cropsStart: false,
      xLabel: "tokens",
      isTime: false,
      // The newest change may lie beyond the last point.
      rangeX: (_plot, _min, max) => [0, Math.max(1, max, ...this.changes.map((change) => change.num_tokens))],
      hooks: { draw: [(plot) => this.drawMarks(plot)] },
    });
    this.plot = this.chart.plot;
    this.marks = this.plot.over.appendChild(element("div", { ariaHidden: "true" }));
  }

  show({ points, changes }) {
    this.changes = changes;
    byId("validation-section").hidden = !points.length;
    this.chart.show(points);
    const items = changes.map(({ number, num_tokens: numTokens, text }) =>
      element("li", {}, element("b", {}, number), ` Changed at ${formatCount(numTokens)} tokens: ${text}`),
    );
    showItems("changes", items);
  }

  drawMarks(plot) {
    const marks = [];
    let labeledX = Infinity;
    // Of the changes that are too close for a label each, the newest gets one.
    for (const change of [...this.changes].reverse()) {
      const x = plot.valToPos(change.num_tokens, "x");
      const mark = element("div", { className: "mark", title: change.text, style: { left: `${x}px` } });
      if (Math.abs(labeledX - x) >= MARK_LABEL_WIDTH) {
        mark.append(element("b", {}, change.number));
        labeledX = x;
      }
      marks.push(mark);
    }
    this.marks.replaceChildren(...marks);
  }
}

/** Drop the rows that a later row supersedes, because a rollback or a clock change has moved x backward. */
function keepAscending(rows) {
  const kept = [];
  for (const row of rows) {
    while (kept.length && kept.at(-1)[0] >= row[0]) kept.pop();
    kept.push(row);
  }
  return kept;
}

/** Return the rows of a chart over time, with a gap wherever the node was stopped. */
function rowsOverTime(samples, getValues) {
  return keepAscending(
    samples.flatMap((sample, index) => {
      const previous = samples[index - 1];
      const isRestart = previous && previous.num_starts !== sample.num_starts;
      const row = [sample.time_s, ...getValues(sample, isRestart ? undefined : previous)];
      return isRestart ? [[sample.time_s - 0.001, null, null], row] : [row];
    }),
  );
}

/**
 * Turn the metrics log into spans of {from, to, color, isReachable} for each node, by its id. "" is this node.
 *
 * Peers that are in sync have this node's color. Other peers share a color if they report the same digest, and keep it
 * while their digests change.
 */
function findAgreementSpans(samples) {
  const spans = new Map([["", []]]);
  samples.forEach((sample, index) => {
    const next = samples[index + 1];
    const to = next?.num_starts === sample.num_starts ? next.time_s : sample.time_s + 1;
    const colors = new Map();
    for (const [id, digest, isReachable, isInSync] of [["", sample.digest, true, true], ...(sample.peers ?? [])]) {
      if (!digest) continue;
      if (!spans.has(id)) spans.set(id, []);
      const last = spans.get(id).at(-1);
      let color = isInSync ? "blue" : DIGEST_COLORS[0];
      if (!isInSync && isReachable) {
        const unused = DIGEST_COLORS.filter((name) => ![...colors.values()].includes(name));
        color = colors.get(digest) ?? (unused.includes(last?.color) ? last.color : (unused[0] ?? color));
        colors.set(digest, color);
      }
      if (last?.to >= sample.time_s && last.color === color && last.isReachable === isReachable) last.to = to;
      else spans.get(id).push({ from: sample.time_s, to, color, isReachable });
    }
  });
  return spans;
}

function drawBand(spans, start, end) {
  const percent = (seconds) => `${(100 * seconds) / (end - start)}%`;
  const describe = (span) => (!span.isReachable ? "unreachable" : span.color === "blue" ? "in sync" : "another digest");
  const parts = spans.map((span) =>
    element("i", {
      className: span.isReachable ? "" : "hatched",
      title: `${describe(span)} from ${formatTime(span.from)} to ${formatTime(span.to)}`,
      style: {
        left: percent(span.from - start),
        width: percent(span.to - span.from),
        backgroundColor: `var(--${span.color})`,
      },
    }),
  );
  const ariaLabel = parts
    .slice(-3)
    .map((part) => part.title)
    .join("; ");
  return element("div", { className: "band", role: "img", ariaLabel }, ...parts);
}

/** Draw one row per neuron and one column per token. Stronger marks are larger events. */
function drawRaster({ name, raster }) {
  const [width, height] = [8, 4];
  const canvas = element("canvas", { role: "img", ariaLabel: `Spike raster of ${name}` });
  Object.assign(canvas, { width: width * raster[0].length, height: height * raster.length });
  const context = canvas.getContext("2d");
  context.fillStyle = cssColor("blue");
  raster.forEach((neuron, y) => {
    [...neuron].forEach((shade, x) => {
      context.globalAlpha = shade === "0" ? 0 : Math.min(1, 0.3 + 0.25 * shade);
      context.fillRect(x * width + 1, y * height, width - 2, height - 1);
    });
  });
  return canvas;
}
