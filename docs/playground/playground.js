// Loads models and handles the controls. Each model has its own worker, so a bad file cannot harm the current one.
"use strict";

const SHIPPED_MODEL = "storybook.safetensors";
const PACE_MS = 60; // per byte, unless "Full speed" is on

let wasm;
let workerUrl;
let model; // its worker, and what the worker's `open` has returned
let view;
let generation; // the AbortController of the text in progress
let loading; // Files load one after the other, so the last good one wins.

const formatMegabytes = (numBytes) => (numBytes / 1e6).toFixed(1);
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Calls a function of worker.js.
function call(worker, name, options) {
  return new Promise((resolve, reject) => {
    const { port1, port2 } = new MessageChannel();
    port1.onmessage = ({ data }) => {
      port1.close();
      if ("error" in data) reject(new Error(data.error));
      else resolve(data.result);
    };
    worker.onerror = () => reject(new Error("the browser could not run the model"));
    worker.postMessage({ name, options }, [port2]);
  });
}

// --- Generating

function setGeneration(controller) {
  generation?.abort();
  generation = controller;
  $("generate").textContent = controller ? "Stop" : "Generate";
  $("text").setAttribute("aria-busy", Boolean(controller));
}

async function generate() {
  if (!model || !$("controls").reportValidity()) return;
  setGeneration(new AbortController());
  const { signal } = generation;
  view = new View(model);
  try {
    await play(model.worker, signal);
  } catch (error) {
    $("error").textContent = `The model has stopped: ${error.message}.`;
  }
  if (!signal.aborted) setGeneration(null);
}

async function play(worker, signal) {
  const options = { prompt: $("prompt").value, temperature: $("temperature").valueAsNumber };
  await call(worker, "start", { ...options, seed: $("seed").valueAsNumber });
  let shownMs = 0;
  while (!signal.aborted) {
    const { steps, isDone, speed } = await call(worker, "advance");
    if (signal.aborted) return;
    view.showSpeed(speed);
    for (const step of steps) {
      view.add(step);
      if (!step.isGenerated || $("full-speed").checked) continue;
      view.showLatest();
      await sleep(shownMs + PACE_MS * step.bytes.length - performance.now());
      if (signal.aborted) return;
      shownMs = performance.now();
    }
    view.showLatest();
    if (isDone) return;
  }
}

// --- Loading

async function openModel(file) {
  const previousStatus = model?.description ?? "No model is loaded.";
  $("status").textContent = `Opening ${file.name}…`;
  $("error").textContent = "";
  const worker = new Worker(workerUrl);
  try {
    const layers = await call(worker, "open", { wasm, file });
    const numNeurons = layers.numNeurons.toLocaleString("en");
    const description = `${file.name} · ${formatMegabytes(file.size)} MB · ${numNeurons} neurons`;
    setGeneration(null);
    model?.worker.terminate();
    model = { ...layers, worker, description };
    $("status").textContent = description;
    $("generate").disabled = false;
    $("another").disabled = false;
    generate();
  } catch (error) {
    worker.terminate();
    $("status").textContent = previousStatus;
    $("error").textContent = `Cannot open ${file.name}: ${error.message}.`;
  }
}

function queueModel(file) {
  if (file) loading = loading.then(() => workerUrl && openModel(file));
}

async function download(response) {
  if (!response.ok) throw new Error(`status ${response.status}`);
  const reader = response.body.getReader();
  const pieces = [];
  let numBytes = 0;
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    pieces.push(piece.value);
    numBytes += piece.value.length;
    // If the server compresses the file, the header is too small or missing.
    const total = Math.max(numBytes, response.headers.get("Content-Length"));
    $("progress").value = numBytes / total;
    $("downloaded").textContent = `${formatMegabytes(numBytes)} of ${formatMegabytes(total)} MB`;
  }
  return new File(pieces, SHIPPED_MODEL);
}

// Adds a second Content-Security-Policy, which allows no further request, not even to this site.
function forbidRequests() {
  const policy = document.createElement("meta");
  policy.httpEquiv = "Content-Security-Policy";
  policy.content = "default-src 'none'; script-src 'wasm-unsafe-eval'; worker-src blob:; img-src data:";
  document.head.append(policy);
}

// Fetches all that the page will ever need. Returns the response with the model, whose body is still arriving.
async function fetchFiles() {
  if (location.protocol === "file:") throw new Error("it needs a web server. Run `make docs-serve`");
  const names = ["spikemesh.wasm", "worker.js", SHIPPED_MODEL];
  const [code, script, weights] = await Promise.all(names.map((name) => fetch(name)));
  forbidRequests();
  if (!code.ok) throw new Error("this site was built without a compiler for WebAssembly");
  wasm = await code.arrayBuffer();
  if (!globalThis.WebAssembly?.validate(wasm)) throw new Error("it needs a browser with WebAssembly SIMD");
  // A worker from a blob inherits the page's policies. One from a URL would have none.
  workerUrl = URL.createObjectURL(new Blob([await script.text()], { type: "text/javascript" }));
  return weights;
}

async function loadPage() {
  $("status").textContent = "Downloading the model…";
  $("download").hidden = false;
  try {
    const file = await download(await fetchFiles());
    await openModel(file);
  } catch (error) {
    const problem = workerUrl ? "Reload the page, because the download has failed" : "The playground is unavailable";
    $("status").textContent = "No model is loaded.";
    $("error").textContent = `${problem}: ${error.message}.`;
  }
  $("download").hidden = true;
  $("choose").disabled = !workerUrl;
}

// --- Controls

$("generate").onclick = () => (generation ? setGeneration(null) : generate());
$("another").onclick = () => {
  $("seed").stepUp();
  generate();
};
$("controls").onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || event.target.matches("button")) return;
  event.preventDefault();
  generate();
};
$("temperature").oninput = () => ($("temperature-value").textContent = $("temperature").valueAsNumber.toFixed(2));
$("temperature").oninput();
$("full-speed").checked = matchMedia("(prefers-reduced-motion: reduce)").matches;

$("choose").onclick = () => $("file").click();
$("file").onchange = () => {
  queueModel($("file").files[0]);
  $("file").value = ""; // The same file can then be chosen again.
};
document.ondragover = (event) => {
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  document.body.classList.add("dropping");
};
document.ondragleave = () => document.body.classList.remove("dropping");
document.ondrop = (event) => {
  if (!event.dataTransfer.types.includes("Files")) return;
  event.preventDefault();
  document.body.classList.remove("dropping");
  queueModel(event.dataTransfer.files[0]);
};

$("position").oninput = () => view?.showPosition();
window.onresize = () => view?.draw();
matchMedia("(prefers-color-scheme: dark)").onchange = () => view?.draw();

loading = loadPage();
