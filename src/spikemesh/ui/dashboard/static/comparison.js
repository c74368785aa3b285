// The page that compares several runs: a table, and one chart per curve with a line for each run.

const REFRESH_MS = 3000;
const RUN_COLORS = ["blue", "orange", "purple", "teal", "pink", "muted", "ok", "error"];
const charts = new Map();

function showTable({ headings, rows, note }) {
  const head = element("tr", {}, ...headings.map((text) => element("th", { scope: "col" }, text)));
  const body = rows.map((row) => element("tr", {}, ...row.map((text) => element("td", {}, text))));
  showItems("runs", [element("thead", {}, head), element("tbody", {}, ...body)]);
  setAdvice("note", note);
}

function addChart(name, labels) {
  const id = `chart-${charts.size}`;
  byId("charts").append(element("figure", {}, element("h2", {}, name), element("div", { id })));
  const isValidation = name.startsWith("loss/validation");
  return new LineChart(id, {
    ...lossChart,
    series: labels.map((label, index) => ({
      label,
      color: RUN_COLORS[index % RUN_COLORS.length],
      width: 1.5,
      hasMarkers: isValidation,
    })),
    cropsStart: name.startsWith("loss/") && !isValidation,
    tickWidth: 64,
    xLabel: "tokens",
    isTime: false,
    rangeX: (_plot, _min, max) => [0, Math.max(1, max)],
  });
}

/** Join curves of [x, y] into rows of [x, ...y]. A curve without a point at some x leaves `undefined` there. */
function joinCurves(curves) {
  const rows = new Map();
  curves.forEach((curve, index) => {
    for (const [x, y] of curve) {
      if (!rows.has(x)) rows.set(x, [x]);
      rows.get(x)[index + 1] = y;
    }
  });
  return [...rows.values()].sort((one, other) => one[0] - other[0]);
}

function show(state) {
  showTable(state);
  const labels = state.rows.map(([label]) => label);
  for (const { name, curves } of state.charts) {
    if (!charts.has(name)) charts.set(name, addChart(name, labels));
    charts.get(name).show(joinCurves(curves));
  }
}

async function refresh() {
  const state = await fetch(`state${location.search}`)
    .then((response) => (response.ok ? response.json() : null))
    .catch(() => null);
  setTimeout(refresh, REFRESH_MS);
  byId("connection").className = `muted ${state ? "live" : "lost"}`;
  setText("connection", state ? "Live" : "Disconnected: these values may be old. Reconnecting…");
  if (state) show(state);
}

const frozen = JSON.parse(byId("state").textContent);
if (frozen) show(frozen);
else refresh();
