// Displays the state that dashboard/state.py builds. It comes from the server's events, or is embedded in a report.

const MEMBERS_SHOWN = 10;
const MAX_REPLICAS = 25;
const RETRY_MS = 1000;
const SILENCE_MS = 10000;

const state = {
  validation_curve: { points: [], changes: [] },
  metrics_log: [],
  member_list: { members: [], peer_names: {} },
  model: null,
  events: [],
};
const view = { rangeS: Infinity, showsAllMembers: false };

const formatRate = (rate) => (rate == null ? NO_VALUE : `${formatBytes(rate)}/s`);
const charts = {
  validation: new ValidationChart(),
  byTime: new LineChart("loss-by-time", { ...lossChart, xLabel: "time", isTime: true }),
  byTokens: new LineChart("loss-by-tokens", { ...lossChart, xLabel: "tokens", isTime: false }),
  traffic: new LineChart("traffic", {
    xLabel: "time",
    isTime: true,
    series: [
      { label: "sent", color: "purple", width: 1.5 },
      { label: "received", color: "teal", width: 1.5 },
    ],
    formatY: formatRate,
    formatTick: formatRate,
    tickWidth: 76,
  }),
};

function labelNode(tag, id, name) {
  const ownName = state.node.name ? `${state.node.name} (you)` : "this node";
  const shown = id === state.node.id ? ownName : name;
  return element(
    tag,
    { className: "node", title: `${name} ${id}` },
    element("bdi", {}, shown),
    " ",
    element("code", {}, id),
  );
}

function describeRoutes(node) {
  const relayed = node.num_relayed && `${whole.format(node.num_relayed)} relayed`;
  return [relayed, node.has_bucket && "and a bucket"].filter(Boolean).join(", ");
}

/** Turn a name in snake case into a label, such as "Spike rate". */
function formatLabel(name) {
  return name.charAt(0).toUpperCase() + name.slice(1).replaceAll("_", " ");
}

function showSealers() {
  const items = state.node.sealers.map((sealer) =>
    element("li", {}, labelNode("span", sealer.id, sealer.name), " ", element("span", {}, sealer.state)),
  );
  byId("sealers-section").hidden = !items.length;
  byId("sealers-heading").textContent = state.node.sealers_heading;
  showItems("sealers", items);
}

function showGuest() {
  const { guest, is_running: isRunning } = state.node;
  byId("guest-section").hidden = !guest;
  if (!guest) return;
  const nextCredit =
    isRunning && guest.credit_in_s != null
      ? [`within ${formatDuration(Math.max(1, guest.credit_in_s))}`, "if the aggregator uses your update"]
      : [NO_VALUE, "not until this node trains for an aggregator"];
  showFacts("guest", [
    ["Your credit", formatCount(guest.num_credited_tokens), "tokens"],
    ["Next credit", ...nextCredit],
    ["Updates credited", whole.format(guest.num_credited_updates)],
    ["Updates on their way", whole.format(guest.num_pending)],
  ]);
}

function showAggregator() {
  const { aggregator, is_running: isRunning } = state.node;
  byId("aggregator-section").hidden = !aggregator;
  if (!aggregator) return;
  const slotsTaken = `${aggregator.num_taken_slots} of ${aggregator.num_slots}`;
  showFacts("aggregator", [
    ["Round", formatDuration(aggregator.round_s), isRunning && `ends in ${formatDuration(aggregator.round_left_s)}`],
    isRunning && ["Updates queued", whole.format(aggregator.num_queued), "for the next aggregate"],
    ["Aggregates published", whole.format(aggregator.num_aggregates)],
    isRunning && ["Slots taken", slotsTaken, `${aggregator.num_waiting} waiting`],
    ["Guests known", whole.format(aggregator.num_guests), `${whole.format(aggregator.num_established)} established`],
  ]);
}

function showNode() {
  const { node } = state;
  const { numbers } = node; // This is empty until the node has started.
  const { color, health } = node;
  document.title = `${color === "ok" || color === "idle" ? "" : "⚠ "}${node.run_name || "run"} · spikemesh`;
  setText("run-name", node.run_name);
  setText("identity", node.id && `run ${node.run_id} · ${formatCount(numbers.num_parameters)} trainable parameters`);
  byId("health").style.setProperty("--level", `var(--${color})`);
  setText("summary", health.text);
  setAdvice("hint", health.hint);
  showNotices("warnings", node.warnings);
  showSealers();
  showGuest();
  showAggregator();

  const measured = state.metrics_log.findLast((sample) => sample.held_out_loss != null);
  const lossDetail = [
    node.loss_unit.symbol,
    measured !== state.metrics_log.at(-1) && `at ${formatTime(measured?.time_s)}`,
  ];
  const counted = numbers.num_banned_tokens ? `without banned keys: ${formatCount(numbers.num_tokens)} ` : "";
  const tokensDetail = [
    numbers.budget_tokens && `${counted}of ${formatCount(numbers.budget_tokens)}`,
    node.eta_s && `${formatDuration(node.eta_s)} left`,
  ];
  const numTrainedUpdates =
    (numbers.num_updates ?? 0) - (numbers.num_aggregates ?? 0) + (numbers.num_aggregated_updates ?? 0);
  const [validatedTokens, validationLoss] = state.validation_curve.points.at(-1) ?? [];
  showFacts("totals", [
    validatedTokens && ["Validation loss", formatLoss(validationLoss), `bpb at ${formatCount(validatedTokens)} tokens`],
    measured && [
      "Held-out batch loss",
      formatLoss(measured.held_out_loss * node.loss_unit.scale),
      lossDetail.filter(Boolean).join(" "),
    ],
    (countMergedTokens(numbers) || numbers.budget_tokens) && [
      "Merged tokens",
      formatCount(countMergedTokens(numbers)),
      tokensDetail.filter(Boolean).join(", "),
    ],
    ["Merged updates", whole.format(numTrainedUpdates), `${whole.format(numbers.num_own_updates ?? 0)} yours`],
    node.round != null && ["Your rounds", whole.format(node.round)],
    node.tokens_per_s && ["Speed", formatCount(node.tokens_per_s), "tokens/s"],
    node.bytes_per_s && ["Text read", `${formatBytes(node.bytes_per_s)}/s`],
    ...Object.entries(node.metrics).map(([name, value]) => [formatLabel(name), value.toPrecision(3)]),
    node.is_running && ["Peers", whole.format(node.num_peers), describeRoutes(node)],
    ["Digest", element("code", {}, node.digest || NO_VALUE)],
  ]);
  showFacts("resources", [
    ["Sent", formatBytes(numbers.sent_bytes)],
    ["Received", formatBytes(numbers.received_bytes)],
    ["Stored", formatBytes(numbers.stored_bytes)],
    ["Unsealed updates", formatBytes(numbers.unsealed_bytes), `of ${formatBytes(numbers.budget_bytes)}`],
    ["Free disk", formatBytes(numbers.free_bytes)],
    ["Peak memory", formatBytes(numbers.peak_rss_bytes)],
  ]);
  byId("model-section").hidden = !node.can_generate || (state.frozen_s && !state.model);
}

function showMetricsLog() {
  const end = state.metrics_log.at(-1)?.time_s;
  const samples = state.metrics_log.filter((sample) => end - sample.time_s <= view.rangeS);
  showLoss(samples);
  showAgreement(samples);
  // Updates arrive in bursts, so the rate is averaged over a few samples.
  const rate = (sample, key) => {
    const index = samples.indexOf(sample);
    const first = samples.slice(Math.max(0, index - 5), index).find((s) => s.num_starts === sample.num_starts);
    return first && first.time_s < sample.time_s ? (sample[key] - first[key]) / (sample.time_s - first.time_s) : null;
  };
  charts.traffic.show(rowsOverTime(samples, (sample) => [rate(sample, "sent_bytes"), rate(sample, "received_bytes")]));
}

function showLoss(samples) {
  const { node } = state;
  const scale = (loss) => (loss == null ? null : loss * node.loss_unit.scale);
  // The held-out loss is repeated until it is measured again. Only the measurements are joined.
  const getLosses = (sample, previous) => [
    scale(sample.loss),
    sample.held_out_loss === previous?.held_out_loss ? undefined : scale(sample.held_out_loss),
  ];
  const hasLoss = samples.some((sample) => (sample.loss ?? sample.held_out_loss) != null);
  const why = node.can_generate
    ? "A node measures the loss only while it trains."
    : "To see it here, call swarm.log(loss=loss, num_tokens=n) in your loop, and pass evaluate= to attach.";
  const explanation = "Training loss of this node, and loss of the merged model on one held-out batch.";
  setText("loss-title", node.loss_unit.name ? `Loss in ${node.loss_unit.name}` : "Loss");
  setText("loss-note", hasLoss ? explanation : `No loss has been recorded. ${why}`);
  byId("loss-charts").hidden = !hasLoss;
  byId("loss-by-tokens").parentElement.hidden = !countMergedTokens(node.numbers);
  charts.byTime.show(rowsOverTime(samples, getLosses));
  const lastOfEach = keepAscending(samples.map((sample) => [sample.num_tokens, sample])).map(([, sample]) => sample);
  charts.byTokens.show(
    lastOfEach.map((sample, index) => [sample.num_tokens, ...getLosses(sample, lastOfEach[index - 1])]),
  );
}

function countMergedTokens(numbers) {
  return (numbers.num_tokens ?? 0) + (numbers.num_banned_tokens ?? 0);
}

function showAgreement(samples) {
  const { node, member_list: list } = state;
  const last = samples.at(-1);
  if (!last) {
    setText("agreement-note", "Nothing has been recorded yet.");
    return byId("agreement").replaceChildren();
  }
  const [start, end] = [samples[0].time_s, last.time_s + 1];
  const peers = last.peers ?? [];
  const digests = new Map([["", last.digest], ...peers.map(([id, digest]) => [id, digest])]);
  const names = new Map([...list.members.map(({ id, name }) => [id, name]), ...Object.entries(list.peer_names)]);
  const rows = [...findAgreementSpans(samples)]
    .sort(([a], [b]) => digests.has(b) - digests.has(a))
    .slice(0, MAX_REPLICAS)
    .sort(([a], [b]) => Boolean(a) - Boolean(b) || (names.get(a) || a).localeCompare(names.get(b) || b))
    .map(([id, spans]) => [
      id ? labelNode("div", id, names.get(id) ?? "") : labelNode("div", node.id, node.name),
      drawBand(spans, start, end),
      element("code", {}, digests.get(id) ?? ""),
    ]);
  const ticks = [start, end].map((seconds) => element("time", {}, formatTime(seconds)));
  rows.push([element("div"), element("div", { className: "ticks" }, ...ticks), element("code", {}, "digest")]);
  byId("agreement").replaceChildren(...rows.map((cells) => element("div", { className: "replica" }, ...cells)));

  const numInSync = peers.filter(([, , , isInSync]) => isInSync).length;
  const count = `${numInSync} of ${peers.length} ${node.num_peers > peers.length ? "tracked " : ""}peers in sync`;
  const bucket = node.has_bucket ? " Nodes that sync only through a bucket do not report digests." : "";
  const note = peers.length ? `${count}, by their own reports. Equal digests mean bit-identical weights.` : "No peers.";
  setText("agreement-note", note + bucket);
}

function showMembers() {
  const { members } = state.member_list;
  // A training script need not report its tokens.
  const getWork = members[0]?.num_tokens ? (member) => member.num_tokens : (member) => member.num_updates;
  const total = members.reduce((sum, member) => sum + getWork(member), 0);
  const isShown = (member, rank) => view.showsAllMembers || rank < MEMBERS_SHOWN || member.id === state.node.id;
  const number = (text, className = "") => element("td", { className: `number ${className}` }, text);
  const problems = (count) => number(whole.format(count), count ? "problem" : "");
  const rows = members.filter(isShown).map((member) => {
    const width = `${(100 * getWork(member)) / (getWork(members[0]) || 1)}%`;
    const bar = element("span", { className: "bar" }, element("i", { style: { width } }));
    return element(
      "tr",
      {},
      labelNode("td", member.id, member.name),
      element("td", { className: member.role === "banned" ? "problem" : "" }, member.role),
      element("td", {}, bar, formatPercent(getWork(member) / (total || 1))),
      number(whole.format(member.num_updates)),
      number(formatCount(member.num_tokens)),
      problems(member.num_removed),
      // Another node may have lost updates of which this one cannot know yet.
      member.num_unused || (member.id === state.node.id && !state.node.guest) ? problems(member.num_unused) : number(NO_VALUE),
      number(formatTime(member.last_time_s)),
    );
  });
  byId("members").replaceChildren(...rows);
  byId("all-members").hidden = members.length <= MEMBERS_SHOWN;
  setText(
    "all-members",
    view.showsAllMembers ? `Show the top ${MEMBERS_SHOWN}` : `Show all ${whole.format(members.length)}`,
  );
}

function showModel() {
  const { model, node } = state;
  byId("model").hidden = !model?.has_code;
  if (!model) {
    const isLarge = node.numbers.num_parameters > node.max_sampled_parameters;
    const note = isLarge ? "A model of this size writes text only when you ask it to." : "No sample yet.";
    return setText("model-note", note);
  }
  if (!model.has_code) {
    return setText("model-note", `This machine lacks the code of this model. For details: ${formatCommand("generate")}`);
  }
  const hasSpikes = model.layers.length > 0;
  const legend = hasSpikes ? " In a raster, rows are neurons and columns are tokens of the text." : "";
  setText("model-note", `Sampled after ${whole.format(model.num_updates)} updates.${legend}`);
  byId("model").classList.toggle("pair", hasSpikes);
  byId("layers").parentElement.hidden = !hasSpikes;
  setText("sample", model.text);
  const layers = model.layers.flatMap((layer) => [
    element(
      "div",
      { className: "layer" },
      element(
        "span",
        {},
        layer.name,
        " ",
        element("span", { className: "muted" }, `${whole.format(layer.num_neurons)} neurons`),
      ),
      layer.rate.toFixed(3),
    ),
    drawRaster(layer),
  ]);
  byId("layers").replaceChildren(...layers);
}

function showEvents() {
  const items = state.events.map(({ time, message, hint }) =>
    element(
      "li",
      {},
      element("time", { dateTime: time }, formatTime(Date.parse(time) / 1000)),
      element("bdi", {}, hint ? `${message.replace(/\.$/, "")}. ${hint}` : message),
    ),
  );
  byId("events").replaceChildren(...items);
}

/** Merge `changes` into the state, and redraw the sections that depend on them. */
function update({ new_samples: newSamples, ...changes }) {
  const isFirst = changes.node && changes.node.id !== state.node?.id;
  Object.assign(state, changes);
  state.metrics_log.push(...(newSamples ?? []));
  showNode();
  showVolunteer(state, { isFirst });
  if (changes.validation_curve) charts.validation.show(state.validation_curve);
  if (isFirst || newSamples || changes.metrics_log || changes.member_list) showMetricsLog();
  if (isFirst || changes.member_list) showMembers();
  if (isFirst || "model" in changes) showModel();
  if (changes.events) showEvents();
}

function showConnection(className, text) {
  byId("connection").className = `muted ${className}`;
  setText("connection", text);
}

/** Follow the server's events. EventSource gives up after an HTTP error and misses a silent peer, so retry here. */
function subscribe() {
  const source = new EventSource(`events${location.search}`);
  let timer;
  const retry = () => {
    clearTimeout(timer);
    source.close();
    showConnection("lost", "Disconnected: these values may be old. Reconnecting…");
    byId("health").style.setProperty("--level", "var(--idle)");
    showLostContact();
    setTimeout(subscribe, RETRY_MS);
  };
  source.onerror = retry;
  source.onmessage = ({ data }) => {
    clearTimeout(timer);
    timer = setTimeout(retry, SILENCE_MS);
    if (!controls.isConnected) showNewContact();
    update(JSON.parse(data));
    if (state.node.is_running && state.node.health.code !== "unresponsive") showConnection("live", "Live");
    else showConnection("old", "Not running: these are the last values");
  };
}

for (const input of document.getElementsByName("range")) {
  input.onchange = () => {
    view.rangeS = Number(input.value);
    showMetricsLog();
  };
}
byId("all-members").onclick = () => {
  view.showsAllMembers = !view.showsAllMembers;
  showMembers();
};
matchMedia("(prefers-color-scheme: dark)").onchange = () => state.node && update(state);

listenToControls();
listenToDoor();

const frozen = JSON.parse(byId("state").textContent);
if (frozen) {
  update(frozen);
  showConnection("", `Report of ${dateTime.format(1000 * frozen.frozen_s)}`);
} else {
  subscribe();
}
