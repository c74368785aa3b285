// Formatting, and the functions that create and fill elements. Strings always become text nodes, never markup.

const NO_VALUE = "–";

function element(tag, properties = {}, ...children) {
  const { style = {}, ...rest } = properties;
  const node = Object.assign(document.createElement(tag), rest);
  Object.assign(node.style, style);
  node.append(...children);
  return node;
}

const byId = (id) => document.getElementById(id);
const cssColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const clockTime = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const dateTime = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "short", hourCycle: "h23" });

const formatCount = (count) => (count == null ? NO_VALUE : compact.format(count));
const formatLoss = (loss) => (loss == null ? NO_VALUE : loss.toPrecision(4));
const formatPercent = (fraction) => `${(100 * fraction).toFixed(1)} %`;

function formatBytes(bytes) {
  if (bytes == null) return NO_VALUE;
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes * 1.0005)) / 3));
  return `${Number((bytes / 1000 ** power).toPrecision(3))} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

function formatDuration(seconds) {
  const [unit, length] = [
    ["days", 86400],
    ["h", 3600],
    ["min", 60],
  ].find(([, s]) => seconds >= 2 * s) ?? ["s", 1];
  return `${Math.round(seconds / length)} ${unit}`;
}

/** Format a Unix time, with its date unless it is today. A peer can report a time that no date can represent. */
function formatTime(seconds) {
  const date = new Date(1000 * seconds);
  if (!seconds || Number.isNaN(date.getTime())) return NO_VALUE;
  return (date.toDateString() === new Date().toDateString() ? clockTime : dateTime).format(date);
}

/** Replace a text only if it differs, because screen readers announce every change and a selection would be lost. */
function setText(id, text, ...children) {
  const node = byId(id);
  if (node.textContent !== text) node.replaceChildren(...(children.length ? children : [text]));
}

/** Split a text into strings and `code` elements at its backticks. */
function markCommands(text) {
  return text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

/** Show a text whose commands are in backticks. */
function setAdvice(id, text) {
  setText(id, text.replaceAll("`", ""), ...markCommands(text));
}

/** Show rows of [label, value, detail]. Falsy rows are left out. */
function showFacts(id, rows) {
  const facts = rows.filter(Boolean).map(([label, value, detail]) => {
    const details = detail ? [" ", element("small", {}, detail)] : [];
    return element("div", {}, element("dt", {}, label), element("dd", {}, value, ...details));
  });
  showItems(id, facts);
}

function showNotices(id, notices) {
  const items = notices.map(({ level, text, hint }) =>
    element("li", { className: level }, element("strong", {}, text), " ", ...markCommands(hint)),
  );
  showItems(id, items);
}

function showItems(id, items) {
  setText(id, items.map((item) => item.textContent).join(""), ...items);
}
