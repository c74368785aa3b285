// The dashboard's first view, and its controls. dashboard/controls.py answers their requests.

const SECRET_KEY = "spikemesh-secret";
const SECRET_HEADER = "x-spikemesh-secret";
const LIMITS = ["max-load", "hours", "yield-gpu", "only-idle", "monthly-gb"];

// A server with a token has no controls.
const IS_READ_ONLY = new URLSearchParams(location.search).has("token");

const controls = {
  secret: null, // This is set once the server has accepted it.
  lockReason: "",
  isConnected: false,
  isPaused: false,
  savedLimits: {},
  refusals: {}, // For each field that shows a value which was not saved, the reason.
  lastRequest: Promise.resolve(),
  numPending: 0,
  writing: null, // While the model writes, this can abort it.
};

/** Return the browser's storage, or null if the user has turned it off. */
function getStorage() {
  try {
    return localStorage;
  } catch {
    return null;
  }
}

/** Try the secret in the link, and then the saved one. Saving it makes a bookmark work, and keeps it off screenshots. */
async function unlock() {
  const storage = getStorage();
  const candidates = [location.hash.slice(1), storage?.getItem(SECRET_KEY) ?? ""];
  for (const secret of candidates) {
    const response = await fetch("unlock", { method: "POST", headers: { [SECRET_HEADER]: secret } }).catch(() => null);
    if (!response) return; // The next contact tries again.
    if (response.ok) {
      controls.secret = secret;
      storage?.setItem(SECRET_KEY, secret);
      if (storage) history.replaceState(null, "", location.pathname);
      return showLock();
    }
    controls.lockReason = await response.text();
  }
  controls.secret = null;
  showLock();
}

function showLock() {
  const isLocked = controls.secret === null;
  const reason = IS_READ_ONLY ? "This page is read-only. It describes the PC that serves it." : controls.lockReason;
  setAdvice("locked", isLocked && controls.isConnected ? reason : "");
  for (const control of document.getElementsByClassName("control")) control.disabled = isLocked || !controls.isConnected;
}

/** Return a command for this node. A report does not know the folder. */
function formatCommand(name) {
  return `spikemesh ${name} ${state.volunteer?.folder ?? "FOLDER"}`;
}

/** `spikemesh join` serves the page, so the usual cause is that it has ended. */
function showLostContact() {
  controls.isConnected = false;
  byId("now").style.setProperty("--level", "var(--idle)");
  setText("activity", "spikemesh does not answer, so your PC is probably not helping.");
  setAdvice("advice", `If you have stopped it, run \`${formatCommand("join")}\` to go on. This page then continues by itself.`);
  showLock();
}

function showNewContact() {
  controls.isConnected = true;
  showNote("control-error", "", "error");
  showNote("answer-note", "");
  showLimitsNote("A change applies as soon as you press Enter or leave its field.");
  showLock();
  if (!IS_READ_ONLY) unlock();
}

function showNote(id, text, className = "muted") {
  byId(id).className = className;
  setAdvice(id, text);
}

/** Send a request to a control. If it fails, throw an error whose message is for the user. */
async function post(path, body, signal) {
  const headers = { "content-type": "application/json", [SECRET_HEADER]: controls.secret };
  const response = await fetch(path, { method: "POST", headers, body: JSON.stringify(body), signal });
  if (!response.ok) throw new Error(await response.text(), { cause: response.status });
  return response;
}

function explain(error) {
  return error instanceof TypeError ? "spikemesh does not answer. Is it still running?" : error.message;
}

/** Send a change after all earlier ones, so that the last of several quick changes is the one that stays. */
function change(path, body) {
  controls.numPending += 1;
  const request = controls.lastRequest.then(() => post(path, body)).finally(() => (controls.numPending -= 1));
  controls.lastRequest = request.catch(() => {});
  return request;
}

function showPause(isPaused) {
  controls.isPaused = isPaused;
  setText("pause", isPaused ? "Resume" : "Pause");
}

async function togglePause({ detail: numClicks }) {
  if (numClicks > 1) return; // A double click would undo itself.
  const isPaused = !controls.isPaused;
  try {
    await change("pause", { is_paused: isPaused });
    showPause(isPaused);
    setAdvice("control-error", "");
  } catch (error) {
    setAdvice("control-error", explain(error));
  }
}

function showLimit(name, value) {
  const input = byId(name);
  if (input.type === "checkbox") input.checked = value;
  else input.value = value === 0 ? "no limit" : (value ?? "");
  if (name === "max-load") setText("max-load-value", `${value} %`);
  delete controls.refusals[name];
}

/** Show `text`, unless a field still has a value that was refused. Saving another field must not hide that. */
function showLimitsNote(text) {
  const refusals = Object.values(controls.refusals);
  for (const name of LIMITS) byId(name).ariaInvalid = name in controls.refusals;
  showNote("limits-note", refusals.join(" ") || text, refusals.length ? "error" : "muted");
}

/** The server reads what was typed, as it reads `config.toml`. The field then shows what it has understood. */
async function saveLimit(input) {
  const name = input.id;
  const read = () => (input.type === "checkbox" ? input.checked : input.value);
  const typed = read();
  try {
    const saved = await (await change("limits", { [name]: typed })).json();
    controls.savedLimits[name] = saved[name];
    if (read() === typed) showLimit(name, saved[name]);
    showLimitsNote("Saved. It applies at once, and after a restart too.");
  } catch (error) {
    if (input.type === "text" && error.cause === 400) { // A mistyped text stays, to be corrected.
      controls.refusals[name] = `Not changed: “${typed}”. ${explain(error)}`;
      showLimitsNote("");
    } else {
      showLimit(name, controls.savedLimits[name]);
      showNote("limits-note", `Not changed. ${explain(error)}`, "error");
    }
  }
}

/** Yield the lines of a response as they arrive. */
async function* readLines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const lines = (rest + part.value).split("\n");
    rest = lines.pop();
    yield* lines;
  }
}

async function writeAnswer(prompt) {
  const isWriting = !byId("stop-writing").hidden;
  if (isWriting && prompt === byId("answer-prompt").textContent) return; // This is a double click.
  const writing = new AbortController();
  controls.writing?.abort();
  controls.writing = writing;
  byId("stop-writing").hidden = false;
  setText("answer-prompt", prompt);
  setText("answer-text", "");
  byId("answer").hidden = false;
  showNote("answer-note", "Loading the latest model. A large one takes a while…");
  try {
    for await (const line of readLines(await post("prompt", { prompt }, writing.signal))) {
      writing.signal.throwIfAborted();
      const { text, error } = JSON.parse(line);
      if (error) throw new Error(error);
      byId("answer-text").append(text);
      showNote("answer-note", "Writing…");
    }
    const hasText = byId("answer-text").textContent.trim();
    showNote("answer-note", hasText ? "Done. It writes something else each time." : "It had nothing to add. Try again.");
  } catch (error) {
    if (!writing.signal.aborted) showNote("answer-note", explain(error), "error");
  } finally {
    if (controls.writing === writing) byId("stop-writing").hidden = true;
  }
}

function listenToControls() {
  addEventListener("hashchange", () => controls.isConnected && !IS_READ_ONLY && unlock());
  byId("pause").onclick = togglePause;
  byId("max-load").oninput = ({ target }) => showLimit(target.id, target.value);
  for (const name of LIMITS) byId(name).onchange = ({ target }) => saveLimit(target);
  byId("prompt-form").onsubmit = (event) => {
    event.preventDefault();
    writeAnswer(byId("prompt").value);
  };
  byId("stop-writing").onclick = () => {
    controls.writing.abort();
    showNote("answer-note", "Stopped.");
    byId("prompt").focus();
  };
}

function showStanding({ node, volunteer }) {
  const { numbers } = node;
  const { num_tokens: numTokens, share, rank, num_ranked: numRanked } = volunteer.credit;
  const hasCredit = numTokens > 0 || (volunteer.is_worker && node.can_generate);
  const waitS = node.is_running ? node.guest?.credit_in_s : null;
  const noTokens = waitS == null ? "none credited yet" : `your first may be credited within ${formatDuration(Math.max(1, waitS))}`;
  const progress = Math.min(1, numbers.num_tokens / numbers.budget_tokens);
  const timeLeft = node.eta_s ? `, about ${formatDuration(node.eta_s)} left` : "";
  const limitGb = volunteer.limits?.["monthly-gb"] ?? numbers.monthly_limit_bytes / 1e9;
  showFacts("standing", [
    hasCredit && [
      "Your work",
      `${formatCount(numTokens)} tokens`,
      numTokens ? `${formatPercent(share)} of everybody's work` : noTokens,
    ],
    hasCredit && [
      "Your rank",
      rank ? `No. ${whole.format(rank)}` : NO_VALUE,
      rank ? `of ${whole.format(numRanked)}, by tokens` : "once your work has been checked and credited",
    ],
    numbers.budget_tokens && [
      "The model's training",
      `${formatPercent(progress)} done`,
      `of ${formatCount(numbers.budget_tokens)} tokens${timeLeft}`,
    ],
    node.id && [
      "Your traffic this month",
      formatBytes(numbers.month_bytes),
      limitGb ? `of your limit of ${formatBytes(1e9 * limitGb)}` : "downloads and uploads",
    ],
  ]);
  byId("progress").hidden = !numbers.budget_tokens;
  byId("progress").value = progress || 0;
  byId("token-note").hidden = !hasCredit && !numbers.budget_tokens;
}

/** Show that the trained tokens are the sum of the others. The figures are exact, so that they add up. */
function showTokens(tokens) {
  byId("tokens").hidden = !tokens;
  if (!tokens) return;
  const numUnused = tokens.unused.reduce((total, [count]) => total + count, 0);
  setText("tokens-heading", tokens.heading);
  showFacts("token-sum", [
    ["Trained", whole.format(tokens.num_trained)],
    ["Credited", whole.format(tokens.num_credited)],
    ["On their way", whole.format(tokens.num_pending)],
    ["Not used", whole.format(numUnused)],
    tokens.used_share != null && ["Work used", formatPercent(tokens.used_share), "of the recent tokens"],
  ]);
  const describe = ([count, reason]) => element("li", {}, `${whole.format(count)} were not used, because ${reason}.`);
  showItems("unused", tokens.unused.map(describe));
}

function showControls({ node, volunteer }) {
  const progress = node.numbers.num_tokens / node.numbers.budget_tokens;
  const canPause = volunteer.is_worker && node.is_running && !(progress >= 1);
  byId("pause").hidden = IS_READ_ONLY || !(canPause || volunteer.is_paused);
  // Only the built-in trainer follows the limits, and only its models write text.
  byId("controls").hidden = IS_READ_ONLY || !node.can_generate;
  byId("try-section").hidden = !node.id;
  byId("young-model").hidden = progress > 0.5;
  byId("limits-section").hidden = !volunteer.limits;
  byId("training-limits").hidden = !volunteer.is_worker;

  if (controls.numPending) return; // The state is from before that change.
  showPause(volunteer.is_paused);
  for (const [name, value] of Object.entries(volunteer.limits ?? {})) {
    // An unchanged value must not overwrite what the user is typing.
    if (value !== controls.savedLimits[name]) showLimit(name, value);
    controls.savedLimits[name] = value;
  }
}

/** Show the first view. `isFirst` says that the page knows this node for the first time. */
function showVolunteer(state, { isFirst }) {
  if (!state.volunteer) { // A report has only the details.
    byId("now").hidden = true;
    byId("details").open = true;
    return;
  }
  const { activity, notices, tokens, is_worker: isWorker } = state.volunteer;
  const worst = ["error", "warning"].find((level) => notices.some((notice) => notice.level === level));
  byId("now").style.setProperty("--level", `var(--${worst ?? (activity.is_working ? "ok" : "idle")})`);
  setText("own-name", state.node.name && `as ${state.node.name}`);
  setText("activity", activity.text);
  setAdvice("advice", activity.advice);
  showNotices("attention", notices);
  showStanding(state);
  showTokens(tokens);
  showControls(state);
  showDoor(state);

  const { color, warnings } = state.node;
  const levels = [color, ...warnings.map((notice) => notice.level)];
  const numWarnings = levels.filter((level) => level === "warning" || level === "error").length;
  setText("num-warnings", numWarnings ? `(${numWarnings} ${numWarnings > 1 ? "warnings" : "warning"})` : "");
  // Organizers and users of a training script have come for the details.
  if (isFirst && (!isWorker || !state.node.can_generate)) byId("details").open = true;
}
