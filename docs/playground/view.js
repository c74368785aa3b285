// Shows the text, its spikes and the figures. A model's output is hostile, so it only ever becomes text nodes.
"use strict";

const COLUMN_PX = 9; // the width of one byte in the raster
// Control characters, and those that are invisible or change the direction of the text.
const UNPRINTABLE = /(?![\t\n\r])[\p{Cc}\p{Cf}]/gu;

const $ = (id) => document.getElementById(id);
const formatCount = (count) => Number(count.toPrecision(3)).toLocaleString("en");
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
    this.showSpeed(NaN);
  }

  add(step) {
    const character = this.decoder.decode(Uint8Array.of(step.byte), { stream: true }).replace(UNPRINTABLE, "\ufffd");
    const span = document.createElement("span");
    span.textContent = character;
    span.classList.toggle("prompt", !step.isGenerated);
    $("text").append(span);
    this.steps.push({ ...step, character, span });
  }

  showSpeed(bytesPerSecond) {
    $("speed").textContent = Number.isFinite(bytesPerSecond) ? formatCount(bytesPerSecond) : "–";
  }

  showLatest() {
    const latest = this.steps.at(-1);
    $("operations").textContent = formatCount(latest.operationsPerByte);
    $("rate").textContent = formatPercent(latest.eventsPerByte / this.model.numNeurons);
    this.rows.forEach((row, i) => (row.querySelector(".rate").textContent = formatPercent(latest.layerRates[i])));
    $("position").max = this.steps.length;
    $("position").value = this.steps.length;
    this.showPosition();
  }

  // Draws the raster, and scrolls the text to the bytes that it shows.
  showPosition() {
    this.draw();
    const last = this.steps[$("position").valueAsNumber - 1]?.span;
    if (last) $("text").scrollTop = last.offsetTop + 1.5 * last.offsetHeight - $("text").clientHeight;
  }

  // Draws the bytes that end at the slider's position, and marks them in the text.
  draw() {
    const numColumns = Math.floor($("bytes").clientWidth / COLUMN_PX);
    $("position").min = Math.min(numColumns, this.steps.length);
    const first = Math.max(0, $("position").valueAsNumber - numColumns);
    const steps = this.steps.slice(first, first + numColumns);
    this.steps.forEach((step, i) => step.span.classList.toggle("in-raster", i >= first && i < first + numColumns));
    drawBytes($("bytes"), steps);
    this.rows.forEach((row, layer) => drawSpikes(row.querySelector("canvas"), steps, layer));
  }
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

function drawBytes(canvas, steps) {
  const context = beginDrawing(canvas);
  context.textAlign = "center";
  context.textBaseline = "middle";
  steps.forEach((step, column) => {
    const symbol = step.character.replace("\n", "¶") || "·"; // A character of several bytes appears at its last.
    context.fillText(symbol, (column + 0.5) * COLUMN_PX, canvas.clientHeight / 2, 2 * COLUMN_PX);
  });
}

function drawSpikes(canvas, steps, layer) {
  const context = beginDrawing(canvas);
  const height = canvas.clientHeight;
  steps.forEach((step, column) => {
    const events = step.events[layer];
    const rowHeight = height / events.length;
    // A faint stripe for each word leads the eye from the text down through the layers.
    context.globalAlpha = 0.06;
    if (!/\s/.test(step.character)) context.fillRect(column * COLUMN_PX, 0, COLUMN_PX, height);
    events.forEach((size, neuron) => {
      context.globalAlpha = Math.min(1, 0.35 + 0.15 * size);
      if (size) context.fillRect(column * COLUMN_PX + 2, neuron * rowHeight, COLUMN_PX - 4, rowHeight);
    });
  });
}
