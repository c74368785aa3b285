// Displays the state that dashboard/public.py embeds in a run's public page.

const WORKERS_SHOWN = 20;
const MORE_WORKERS = 100;
const STALE_S = 3600; // The node writes the page every minute, but the organizer may upload it only once.
const DAY_S = 86400;

const state = JSON.parse(byId("state").textContent);
const { about, public: run, ranking, commands, validation_curve: curve, samples, frozen_s: frozenS } = state;
const isFinished = run.num_tokens >= run.budget_tokens;
const needsApproval = run.needs_approval || (run.open_until_s ?? Infinity) < Date.now() / 1000;
// Anybody can write a link to this page, so only a well-formed secret becomes part of a command.
const linkSecret = new RegExp(`^#${commands.secret_pattern}$`).test(location.hash) ? location.hash : "";
const longCount = new Intl.NumberFormat("en", { notation: "compact", compactDisplay: "long" });
const dateOnly = new Intl.DateTimeFormat("en", { dateStyle: "medium" });
const formatDate = (seconds) => dateOnly.format(1000 * seconds);

/** Return a link that shows where it leads, or "" unless `url` is for HTTPS or email. */
function makeLink(url) {
  const address = /^(?:https:\/\/|mailto:)(.+)/.exec(url)?.[1];
  return address ? element("a", { href: url }, address) : "";
}

/** Fill a group of radio buttons from [label, action] pairs, and run the action of the selected one. */
function showSwitch(id, choices, selected = 0) {
  choices.forEach(([label, action], index) => {
    const input = element("input", { type: "radio", name: id, checked: index === selected, onchange: action });
    byId(id).append(element("label", {}, input, label));
    if (input.checked) action();
  });
}

function showGoal() {
  setText("run-name", run.run_name);
  setText("purpose", about.purpose);
  setText("verb", isFinished ? "have trained" : "train");
  setText("kind", run.family === "spiking" ? "a spiking language model" : "a language model");
  const sparse = `trainable parameters (${longCount.format(run.num_weights)} weights with the zeros)`;
  const unit = run.num_parameters < run.num_weights ? sparse : "parameters";
  setText("size", `${longCount.format(run.num_parameters)} ${unit}`);
  const link = element("a", { href: `https://huggingface.co/datasets/${run.hub_repo}` }, run.hub_repo);
  byId("dataset").append(run.hub_repo ? link : run.dataset || "text that each volunteer brings");
  byId("approval-note").hidden = !needsApproval || Boolean(linkSecret);
  byId("link-note").hidden = !linkSecret;
  const place = makeLink(run.apply_at) || element("bdi", {}, run.apply_at);
  byId("apply-at").append(...(run.apply_at ? ["Post it at ", place, "."] : ["Send it to the organizer."]));
  if (about.model_url) byId("model-link").append("Get the model: ", makeLink(about.model_url));
}

function showAbout() {
  const missing = "Not stated";
  showFacts("about", [
    ["Organizer", about.organizer || missing],
    ["Contact", makeLink(about.contact_url) || missing],
    ["License of the model", about.license || missing],
    ["Source code", makeLink(about.source_url) || missing],
  ]);
}

/** Return the color, the summary and the advice for the run's status. */
function describeStatus(ageS) {
  if (isFinished) {
    return ["ok", "This run has finished. Thank you!", "Nothing is left to train, unless the organizer adds more."];
  }
  if (ageS > STALE_S) {
    const advice = "Since then, the run may have advanced, changed or ended. You see its current state when you join.";
    return ["idle", `This page was written ${formatDuration(ageS)} ago.`, advice];
  }
  const waiting = "Whenever the run is offline or full, your computer waits, and then starts by itself.";
  const who = needsApproval ? "anyone can apply to join" : "anyone can join";
  if (!run.num_tokens) return ["ok", `This run is new, and ${who}.`, waiting];
  if (!run.is_running) return ["idle", "The organizer's computer was offline at the last update.", waiting];
  return ["ok", `This run is under way, and ${who}.`, waiting];
}

/** Return the expected end, and what it is based on. */
function describeEnd(ageS) {
  const { pace } = run;
  if (!pace) return ["Unknown", "it depends on who joins"];
  const remainingS = (run.budget_tokens - run.num_tokens) / pace.tokens_per_s - ageS;
  // A pace says little about a time that is longer than its measurement.
  if (remainingS < 0 || ageS > Math.max(STALE_S, pace.duration_s)) return ["Unknown", "the estimate is out of date"];
  const basis = `at the pace measured over ${formatDuration(pace.duration_s)}`;
  if (remainingS > 365 * DAY_S) return ["In over a year", basis];
  if (remainingS < 2 * DAY_S) return [`In ${formatDuration(remainingS)}`, basis];
  return [formatDate(frozenS + ageS + remainingS), basis];
}

function showProgress() {
  const ageS = Math.max(0, Date.now() / 1000 - frozenS);
  const [color, summary, advice] = describeStatus(ageS);
  byId("health").style.setProperty("--level", `var(--${color})`);
  setText("summary", summary);
  setText("hint", advice);

  // A page that was uploaded only before the start must not report 0 % forever.
  const hasBegun = run.num_tokens > 0;
  const fraction = Math.min(1, run.num_tokens / run.budget_tokens);
  byId("progress").value = fraction;
  byId("progress").hidden = !hasBegun;
  const budget = `${formatCount(run.budget_tokens)} tokens`;
  const banned = run.num_banned_tokens ? `, plus ${formatCount(run.num_banned_tokens)} from banned keys` : "";
  showFacts("totals", [
    !hasBegun && ["Goal", budget, "pieces of text to learn from"],
    hasBegun && ["Progress", formatPercent(fraction), `${formatCount(run.num_tokens)} of ${budget}${banned}`],
    hasBegun && ["Volunteers so far", whole.format(ranking.num_workers)],
    !isFinished && ["Expected end", ...describeEnd(ageS)],
    ["As of", formatDate(frozenS), clockTime.format(1000 * frozenS)],
  ]);
}

/**
 * Return the URL of the folder that holds this page, or "" if it must not be part of a command.
 *
 * Some hosts serve the page at any path, so whoever has written the link to it chooses that path.
 */
function findSiteUrl() {
  const folder = location.pathname.replace(/\/(index|[^/]*\.html)?$/, "");
  const url = `${location.origin}${folder}/`;
  return new RegExp(`^(?:${commands.url_pattern})$`).test(url) ? url : "";
}

/** Say why the page offers no installer, or return "" if it offers one. */
function explainMissingInstaller(siteUrl) {
  if (!commands.systems.length) return "This run has no installer. Ask the organizer how to install spikemesh.";
  if (siteUrl) return "";
  if (location.protocol === "file:") return "This is a preview. The install command appears once the page is uploaded.";
  if (location.protocol !== "https:") return "Installing over HTTP is not safe. Open this page with https:// instead.";
  return "This page's address has characters that are not safe in a command. Ask the organizer for the right link.";
}

function detectSystem() {
  const { userAgent } = navigator;
  if (/Android|iPhone|iPad/.test(userAgent)) return "phones and tablets";
  if (/Windows/.test(userAgent)) return "Windows";
  return /Mac/.test(userAgent) ? "macOS" : "Linux";
}

function showInstallCommand(siteUrl) {
  const explanation = explainMissingInstaller(siteUrl);
  if (explanation) {
    setText("join-title", "Join the run");
    setText("install-note", explanation);
    byId("install-step").hidden = true;
    byId("systems").hidden = true;
    return;
  }
  const ownIndex = commands.systems.findIndex(({ name }) => name === detectSystem());
  if (ownIndex < 0) setText("install-note", `This run has no installer for ${detectSystem()}.`);
  const showSystem = (system) => {
    const isWindows = system.name === "Windows";
    setText("install", system.command.replaceAll(commands.url_placeholder, siteUrl));
    setText("terminal", isWindows ? "cmd or PowerShell" : "a terminal");
    setText("hardware", system.hardware.join(" or "));
    byId("script").href = `${siteUrl}install/install.${isWindows ? "cmd" : "sh"}.txt`;
  };
  const choices = commands.systems.map((system) => [system.name, () => showSystem(system)]);
  showSwitch("systems", choices, Math.max(0, ownIndex));
}

function showCommands() {
  const siteUrl = findSiteUrl();
  showInstallCommand(siteUrl);
  const options = commands.join_options;
  setText("join", ["spikemesh", "join", (siteUrl || commands.ticket) + linkSecret, ...options].join(" "));
  const notes = Object.entries({
    "--data": "Replace YOUR_TEXT with a file or folder. The model can repeat that text, so use nothing private.",
    "--allow-private-addresses": "--allow-private-addresses lets the run read servers in your own network.",
    "hub-token-for": "The dataset needs a login, so the command uses your Hugging Face token for it.",
  });
  setText("options-note", notes.flatMap(([flag, note]) => (options.join().includes(flag) ? [note] : [])).join(" "));
  for (const button of document.querySelectorAll(".command button")) {
    button.onclick = () => {
      getSelection().selectAllChildren(button.previousElementSibling);
      // Unlike navigator.clipboard, this also works on a host without HTTPS.
      button.textContent = document.execCommand("copy") ? "Copied" : "Selected";
      setTimeout(() => (button.textContent = "Copy"), 2000);
    };
  }
}

function showUsage() {
  const { usage, cpu_memory: cpuMemory } = run;
  const growth = formatBytes(usage.first_growth_bytes);
  const start = `${formatBytes(usage.first_bytes)} to start, which can grow by ${growth} in a year`;
  setText("device", usage.gpu_bytes ? "graphics card, or else your processor," : "processor");
  setText("usage-date", formatDate(frozenS));
  setText("consent", `${whole.format(100 * (run.consent_ratio - 1))} %`);
  showFacts("usage", [
    usage.gpu_bytes && ["GPU memory", `${run.min_card_gb} GB`, "on the smallest card that will do"],
    usage.gpu_bytes && ["Memory", formatBytes(usage.memory_bytes), "besides the card's driver"],
    [
      usage.gpu_bytes ? "Memory without a card" : "Memory",
      formatBytes(cpuMemory.max_bytes),
      `if that is free, and at least ${formatBytes(cpuMemory.min_bytes)}`,
    ],
    ["Disk", formatBytes(usage.disk_bytes), "at most for a year, besides the program"],
    ["Download", formatBytes(usage.download_bytes), `per day, and ${start}`],
    ["Upload", formatBytes(usage.upload_bytes), "per day, including your own updates"],
    ["Traffic", formatBytes(usage.monthly_bytes), "per month, in both directions and without the dataset"],
    usage.monthly_data_bytes && ["Dataset's traffic", formatBytes(usage.monthly_data_bytes), "more per month"],
  ]);
}

function showAnswers({ prompt, answers }) {
  const items = [...answers].reverse().map(({ num_tokens: numTokens, text }) => {
    const label = numTokens ? `After ${longCount.format(numTokens)} tokens` : "At the start";
    const answer = element("dd", { dir: "auto" }, element("b", {}, prompt), text);
    return element("div", {}, element("dt", {}, label), answer);
  });
  byId("samples").replaceChildren(...items);
}

function showSamples() {
  byId("sample-section").hidden = !samples.length;
  const choices = samples.map((sample) => [`${sample.prompt}…`, () => showAnswers(sample)]);
  showSwitch("prompts", choices);
}

/** Return those of the rows that have tokens in `column`, with their ranks. Rows with equal tokens keep their order. */
function rankBy(rows, column) {
  const workers = rows.map((row) => ({ name: row[0] || "anonymous", key: row[1], numTokens: row[column] }));
  const ranked = workers.filter(({ numTokens }) => numTokens > 0).sort((a, b) => b.numTokens - a.numTokens);
  return ranked.map((worker, index) => ({ ...worker, rank: index + 1 }));
}

/** Keep only letters and digits, because the page does not have the spaces and the punctuation of a name. */
const simplify = (text) => text.normalize("NFKD").toLowerCase().replace(/[^\p{L}\p{N}]/gu, "");

/** Return the workers that match `text`, exact matches first. The page has only the start of a key or a long name. */
function findWorkers(workers, text) {
  const query = simplify(text);
  if (!query) return workers;
  const isExact = ({ name, key }) => {
    const isCut = [...name].length >= ranking.max_name_chars;
    return query === simplify(name) || query.startsWith(key) || (isCut && query.startsWith(simplify(name) || key));
  };
  const words = text.split(/\s+/).map(simplify);
  const isPartial = (worker) => !isExact(worker) && words.every((word) => simplify(worker.name).includes(word));
  return [...workers.filter(isExact), ...workers.filter(isPartial)];
}

function showWorkers(workers, note, limit = WORKERS_SHOWN) {
  const found = findWorkers(workers, byId("search").value);
  const rows = found.slice(0, limit).map(({ rank, name, key, numTokens }) => {
    const label = [element("bdi", {}, name), " ", element("code", {}, key)];
    const cells = [[whole.format(rank)], label, [formatCount(numTokens)]];
    return element("tr", {}, ...cells.map((content) => element("td", {}, ...content)));
  });
  byId("workers").replaceChildren(...rows);
  byId("ranking").hidden = !rows.length;
  const count = `${whole.format(rows.length)} of ${whole.format(workers.length)} shown`;
  setText("workers-count", rows.length ? count : "Nobody was found in this period.");
  setText("workers-note", note);
  byId("more-workers").hidden = found.length <= limit;
  byId("more-workers").onclick = () => showWorkers(workers, note, limit + MORE_WORKERS);
  byId("search").oninput = () => showWorkers(workers, note);
}

function showRanking() {
  const { workers, earlier_workers: earlierWorkers } = ranking;
  const numUnlisted = ranking.num_workers - workers.length - earlierWorkers.length;
  const unlisted = numUnlisted ? ` ${whole.format(numUnlisted)} more are not listed.` : "";
  const note = "Tokens count the text that a computer says it has trained on. Newcomers appear after some useful work.";
  const periods = [
    ["All time", rankBy(workers, 2), note + unlisted],
    ["Last day", rankBy(workers, 3), `Counted since ${dateTime.format(1000 * ranking.day_start_s)}. ${note}`],
  ];
  if (earlierWorkers.length) {
    periods.push(["Earlier runs", rankBy(earlierWorkers, 2), "They have trained the model that this run continues."]);
  }
  const choices = periods.map(([label, ranked, text]) => [label, () => showWorkers(ranked, text)]);
  showSwitch("periods", choices, !workers.length && earlierWorkers.length ? 2 : 0);
  const isEmpty = !workers.length && !earlierWorkers.length;
  byId("workers-section").hidden = isEmpty;
  byId("ranking-link").hidden = isEmpty;
}

showGoal();
showAbout();
showProgress();
setInterval(showProgress, 60_000); // The page also ages in an open tab.
showCommands();
showUsage();
showSamples();
showRanking();
byId("join-section").hidden = isFinished;
byId("usage-section").hidden = isFinished;
const chart = new ValidationChart();
chart.show(curve);
matchMedia("(prefers-color-scheme: dark)").onchange = () => chart.show(curve);
