// Displays the state that dashboard/public.py embeds in a run's public page.

const WORKERS_SHOWN = 20;
const STALE_S = 3600; // The node writes the page every minute, but the organizer may upload it less often.

const { public: run, validation_curve: curve, sample, frozen_s: frozenS } = JSON.parse(byId("state").textContent);
const isFinished = run.num_tokens >= run.budget_tokens;
const longCount = new Intl.NumberFormat("en", { notation: "compact", compactDisplay: "long" });

function showGoal() {
  document.title = `${run.run_name} · ${document.title}`;
  setText("run-name", run.run_name);
  setText("verb", isFinished ? "have trained" : "are training");
  setText("kind", run.family === "spiking" ? "a spiking language model" : "a language model");
  const trainable = run.num_parameters < run.num_weights ? ` (${longCount.format(run.num_parameters)} trainable)` : "";
  setText("size", `${longCount.format(run.num_weights)} weights${trainable}`);
  const link = element("a", { href: `https://huggingface.co/datasets/${run.hub_repo}` }, run.hub_repo);
  byId("dataset").append(run.hub_repo ? link : run.dataset || "text that each volunteer brings");
}

/** Return the color, the summary and the advice for the run's status. */
function describeStatus(ageS) {
  if (isFinished) {
    return ["ok", "This run has finished. Thank you!", "Nothing is left to train, unless the organizer adds more."];
  }
  const advice = "The run may have moved on, and joining may fail. Reload the page, or ask the organizer.";
  if (ageS > STALE_S) return ["warning", `This page has not been updated for ${formatDuration(ageS)}.`, advice];
  if (!run.is_running) return ["warning", "The computer that updates this page has stopped.", advice];
  return ["ok", "This run is open, and anyone can join.", ""];
}

function showProgress() {
  const [color, summary, advice] = describeStatus(Date.now() / 1000 - frozenS);
  byId("health").style.setProperty("--level", `var(--${color})`);
  setText("summary", summary);
  setText("hint", advice);
  const fraction = Math.min(1, run.num_tokens / run.budget_tokens);
  byId("progress").value = fraction;
  const banned = run.num_banned_tokens ? `plus ${formatCount(run.num_banned_tokens)} from banned keys` : undefined;
  showFacts("totals", [
    ["Progress", formatPercent(fraction)],
    ["Tokens trained", `${formatCount(run.num_tokens)} of ${formatCount(run.budget_tokens)}`, banned],
    ["Volunteers so far", whole.format(run.workers.length + run.num_other_workers)],
    ["Updated", formatTime(frozenS)],
  ]);
}

function showCommands() {
  const { userAgent } = navigator;
  const ownSystem = /Windows/.test(userAgent) ? "Windows" : /Mac/.test(userAgent) ? "macOS" : "Linux";
  for (const [system, command] of Object.entries(run.install_commands)) {
    const input = element("input", { type: "radio", name: "system", checked: system === ownSystem });
    input.onchange = () => {
      setText("install", command);
      setText("terminal", system === "Windows" ? "cmd or PowerShell" : "a terminal");
    };
    byId("systems").append(element("label", {}, input, system));
    if (input.checked) input.onchange();
  }
  setText("join", run.join_command);
  const notes = Object.entries({
    "--data": "Replace YOUR_TEXT with a file or folder. The model can repeat that text, so use nothing private.",
    "--allow-private-addresses": "--allow-private-addresses lets the run read servers in your own network.",
    "--hub-token-for": "The dataset needs a login, so the command uses your Hugging Face token for it.",
  });
  setText("options-note", notes.flatMap(([flag, note]) => (run.join_command.includes(flag) ? [note] : [])).join(" "));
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
  const { usage } = run;
  setText("device", usage.gpu_bytes ? "NVIDIA graphics card, or else your processor," : "processor");
  showFacts("usage", [
    usage.gpu_bytes && ["GPU memory", formatBytes(usage.gpu_bytes), "or more"],
    ["Memory", formatBytes(usage.memory_bytes), "or more"],
    ["Disk", formatBytes(usage.disk_bytes), "at most, besides the program"],
    ["Download", formatBytes(usage.download_bytes), `per day, and ${formatBytes(usage.first_bytes)} to start`],
    ["Upload", formatBytes(usage.upload_bytes), "per day, including your own updates"],
  ]);
}

function showWorkers(limit) {
  const items = run.workers.slice(0, limit).map(({ name, key, num_tokens: numTokens }) => {
    const label = [element("bdi", {}, name || "anonymous"), " ", element("code", {}, key.slice(0, 8))];
    const credit = element("span", { className: "muted" }, `${formatCount(numTokens)} tokens`);
    return element("li", {}, element("span", { className: "node" }, ...label), credit);
  });
  byId("workers").replaceChildren(...items);
  byId("all-workers").hidden = run.workers.length <= limit;
  setText("all-workers", `Show all ${run.workers.length}`);
  const others = run.num_other_workers ? `And ${whole.format(run.num_other_workers)} more. ` : "";
  const note = `${others}Volunteers report their own names and tokens. Newcomers appear after some useful updates.`;
  setText("workers-note", items.length ? note : "Nobody yet. You can be the first.");
}

showGoal();
showProgress();
showCommands();
showUsage();
showWorkers(WORKERS_SHOWN);
byId("all-workers").onclick = () => showWorkers(Infinity);
byId("join-section").hidden = isFinished;
byId("usage-section").hidden = isFinished;
byId("sample-section").hidden = !sample;
setText("sample", sample);
byId("validation-section").hidden = !curve.length;
const chart = makeValidationChart();
chart.show(curve);
matchMedia("(prefers-color-scheme: dark)").onchange = () => chart.show(curve);
