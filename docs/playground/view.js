// Shows the text, its spikes and the figures. A model's output is hostile, so it only ever becomes text nodes.
"use strict";

// In the raster, a token's column is as wide as its label, up to a limit.
const CHARACTER_PX = 7.5;
const MAX_LABEL_CHARACTERS = 14;
const PADDING_PX = 2; // on each side of a label
const GAP_PX = 2; // between two columns
// Control characters, and those that are invisible or change the direction of the text.
const UNPRINTABLE = /(?![\t\n\r])[\p{Cc}\p{Cf}]/gu;

const $ = (id) => document.getElementById(id);
const formatCount = (count) => Number(count.toPrecision(3)).toLocaleString("en");
const formatSpeed = (speed) => (Number.isFinite(speed) ? formatCount(speed) : "–");
const formatPercent = (fraction) => `${(100 * fraction).toFixed(1)} %`;

class View {
  steps = [];
  decoder = new TextDecoder("utf-8", { ignoreBOM: true });

  // `model` is what the worker's `open` has returned.
  constructor(model) {
    this.model = model;
    this.rows = model.shownLayers.map((layer) => {
      const row = $("layer").content.firstElementChild.cloneNode(true);
      const isOutput = layer.index === model.numLayers - 1;
      const kind = layer.index % 2 ? "hidden" : "input";
      row.classList.add(isOutput ? "output-layer" : `${kind}-layer`);
      row.querySelector(".name").textContent = isOutput ? "Output" : `Block ${(layer.index >> 1) + 1}, ${kind}`;
      return row;
    });
    $("layers").replaceChildren(...this.rows);
    $("text").replaceChildren();
    const counts = new Set(model.shownLayers.map((layer) => layer.neurons.length));
    const numShown = [...counts].join(" or ");
    const layers = this.rows.length < model.numLayers ? `${this.rows.length} of ${model.numLayers}` : model.numLayers;
    $("shown").textContent = `You see ${numShown} neurons from each of ${layers} layers, and their firing rates.`;
    this.showSpeed({});
  }

  // A token may end within a character, which then appears with the token that completes it.
  decode(bytes) {
    return this.decoder.decode(bytes, { stream: true }).replace(UNPRINTABLE, "\ufffd");
  }

  // Appends one span per token. The first generated token may begin with the end of the prompt.
  add(step) {
    const promptPart = document.createElement("span");
    promptPart.className = "prompt";
    promptPart.textContent = this.decode(step.bytes.subarray(0, step.numPromptBytes));
    const span = document.createElement("span");
    span.append(promptPart, this.decode(step.bytes.subarray(step.numPromptBytes)));
    span.classList.toggle("generated", step.isGenerated);
    $("text").append(span);
    const label = step.bytes.length ? span.textContent.replaceAll("\n", "↵") || "…" : "¶";
    const width = CHARACTER_PX * Math.min(label.length, MAX_LABEL_CHARACTERS) + 2 * PADDING_PX;
    this.steps.push({ ...step, label, width, span });
  }

  showSpeed({ bytesPerSecond, tokensPerSecond }) {
    $("speed").textContent = formatSpeed(bytesPerSecond);
    $("token-speed").textContent = formatSpeed(tokensPerSecond);
  }

  showLatest() {
    const latest = this.steps.at(-1);
    $("operations").textContent = formatCount(latest.operationsPerToken);
    $("rate").textContent = formatPercent(latest.eventsPerToken / this.model.numNeurons);
    this.rows.forEach((row, i) => (row.querySelector(".rate").textContent = formatPercent(latest.layerRates[i])));
    $("position").max = this.steps.length;
    $("position").value = this.steps.length;
    this.showPosition();
  }

  // Draws the raster, and scrolls the text to the tokens that it shows.
  showPosition() {
    this.draw();
    const last = this.steps[$("position").valueAsNumber - 1]?.span;
    if (last) $("text").scrollTop = last.offsetTop + 1.5 * last.offsetHeight - $("text").clientHeight;
  }

  // Draws the tokens that end at the slider's position, and marks them in the text.
  draw() {
    const width = $("tokens").clientWidth;
    $("position").min = countFitting(this.steps, width);
    const end = $("position").valueAsNumber;
    const first = end - countFitting(this.steps.slice(0, end).reverse(), width);
    const steps = this.steps.slice(first, end);
    this.steps.forEach((step, i) => step.span.classList.toggle("in-raster", i >= first && i < end));
    let left = 0;
    for (const step of steps) {
      step.left = left;
      left += step.width + GAP_PX;
    }
    drawLabels($("tokens"), steps);
    this.rows.forEach((row, layer) => drawSpikes(row.querySelector("canvas"), steps, layer));
  }
}

// Returns how many of the first steps have room for their columns.
function countFitting(steps, width) {
  let usedWidth = 0;
  for (const [count, step] of steps.entries()) {
    usedWidth += step.width + GAP_PX;
    if (usedWidth > width) return count;
  }
  return steps.length;
}

// Clears a canvas, and returns a context that draws in CSS pixels, with the canvas's color and font.
function beginDrawing(canvas) {
  const style = getComputedStyle(canvas);
  canvas.width = Math.round(canvas.clientWidth * devicePixelRatio);
  canvas.height = Math.round(canvas.clientHeight * devicePixelRatio);
  const context = canvas.getContext("2d");
  context.scale(devicePixelRatio, devicePixelRatio);
  context.fillStyle = style.color;
  context.font = `${style.fontSize} ${style.fontFamily}`;
  return context;
}

function drawLabels(canvas, steps) {
  const context = beginDrawing(canvas);
  const height = canvas.clientHeight;
  context.textAlign = "center";
  context.textBaseline = "middle";
  for (const { label, left, width } of steps) {
    context.globalAlpha = 0.09;
    context.fillRect(left, 3, width, height - 6);
    context.globalAlpha = 1;
    context.fillText(label, left + width / 2, height / 2, width);
  }
}

function drawSpikes(canvas, steps, layer) {
  const context = beginDrawing(canvas);
  const height = canvas.clientHeight;
  for (const { events, left, width } of steps) {
    const rowHeight = height / events[layer].length;
    // A faint stripe for each token leads the eye from its label down through the layers.
    context.globalAlpha = 0.06;
    context.fillRect(left, 0, width, height);
    events[layer].forEach((size, neuron) => {
      context.globalAlpha = Math.min(1, 0.35 + 0.15 * size);
      if (size) context.fillRect(left + PADDING_PX, neuron * rowHeight, width - 2 * PADDING_PX, rowHeight);
    });
  }
}
