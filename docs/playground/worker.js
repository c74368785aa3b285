// Runs one model in a Web Worker. `call` in playground.js calls the functions open, start and advance.
"use strict";

const END_OF_TEXT = 256;
const MAX_TOKEN_BYTES = 32;
const MAX_PROMPT_BYTES = 4000; // The page allows 1,000 characters.
const MAX_FILE_BYTES = 2e9;
const MAX_LAYERS_SHOWN = 12;
const MAX_NEURONS_SHOWN = 16;
const SLICE_MS = 50;
// The text ends with the first sentence that is complete after MIN_BYTES, unless the model ends it earlier.
const MIN_BYTES = 500;
const MAX_BYTES = 800;

let runtime; // the functions of exports.c
let buffers; // addresses in the runtime's memory
let shownLayers;
let text;

onmessage = async ({ data: { name, options }, ports: [port] }) => {
  try {
    port.postMessage({ result: await { open, start, advance }[name](options) });
  } catch (error) {
    port.postMessage({ error: error.message });
  }
};

// Returns at most `limit` evenly spaced indices below `count`, including the first and the last.
function spread(count, limit) {
  const length = Math.min(count, limit);
  return Array.from({ length }, (_, i) => Math.round((i * (count - 1)) / Math.max(length - 1, 1)));
}

// Adds up `count(layer)` over all layers, including those that are not shown.
function sumOverLayers(count) {
  let sum = 0;
  for (let layer = 0; layer < runtime.countLayers(); layer++) sum += count(layer);
  return sum;
}

// Copies a file into the runtime's memory piece by piece, so that it is never held twice. Returns its address.
async function copyFile(file) {
  const address = file.size <= MAX_FILE_BYTES && runtime.allocate(file.size + 1);
  if (!address) throw new Error("it is too large for this browser. Quantize it, or use `spikemesh generate`");
  const memory = new Uint8Array(runtime.memory.buffer, address, file.size);
  const reader = file.stream().getReader();
  for (let offset = 0; offset < file.size; ) {
    const { value } = await reader.read();
    memory.set(value, offset);
    offset += value.length;
  }
  return address;
}

// Loads a model file, and describes its layers.
async function open({ wasm, file }) {
  runtime = (await WebAssembly.instantiate(wasm)).instance.exports;
  buffers = {
    prompt: runtime.allocate(MAX_PROMPT_BYTES),
    tokens: runtime.allocate(Uint16Array.BYTES_PER_ELEMENT * MAX_PROMPT_BYTES),
    tokenBytes: runtime.allocate(MAX_TOKEN_BYTES),
  };
  const error = runtime.open(await copyFile(file), file.size);
  if (error) {
    const bytes = new Uint8Array(runtime.memory.buffer, error, 256);
    throw new Error(new TextDecoder().decode(bytes.subarray(0, bytes.indexOf(0))));
  }
  shownLayers = spread(runtime.countLayers(), MAX_LAYERS_SHOWN).map((index) => {
    const numNeurons = runtime.countNeurons(index);
    return { index, numNeurons, neurons: spread(numNeurons, MAX_NEURONS_SHOWN) };
  });
  return { shownLayers, numLayers: runtime.countLayers(), numNeurons: sumOverLayers(runtime.countNeurons) };
}

// Begins a new text. The prompt may end within a token, so the runtime holds its last bytes back for the first sample.
function start({ prompt, temperature, seed }) {
  const promptBytes = new Uint8Array(runtime.memory.buffer, buffers.prompt, MAX_PROMPT_BYTES);
  const size = new TextEncoder().encodeInto(prompt, promptBytes).written;
  const split = runtime.start(buffers.prompt, size, temperature, BigInt(seed));
  const numTokens = runtime.encode(buffers.prompt, split, buffers.tokens);
  text = {
    promptTokens: [END_OF_TEXT, ...new Uint16Array(runtime.memory.buffer, buffers.tokens, numTokens)],
    numHeldBytes: size - split,
    numSteps: 0,
    numGeneratedBytes: 0,
    generatingMs: 0,
  };
}

function decode(token) {
  const size = runtime.decode(token, buffers.tokenBytes);
  return new Uint8Array(runtime.memory.buffer, buffers.tokenBytes, size).slice();
}

// Reads the next token of the prompt, or else samples one. Returns its bytes with the spikes that it has caused, or
// null if the model ends the text.
function takeStep() {
  const startMs = performance.now();
  const isGenerated = text.numSteps >= text.promptTokens.length;
  const token = isGenerated ? runtime.sample() : text.promptTokens[text.numSteps];
  if (isGenerated && token === END_OF_TEXT) return null;
  runtime.step(token, isGenerated);
  text.numSteps++;
  const bytes = decode(token);
  const numPromptBytes = isGenerated ? text.numHeldBytes : bytes.length;
  if (isGenerated) {
    text.numHeldBytes = 0;
    text.numGeneratedBytes += bytes.length - numPromptBytes;
    text.generatingMs += performance.now() - startMs;
  }
  return {
    bytes,
    numPromptBytes,
    isGenerated,
    events: shownLayers.map((layer) => layer.neurons.map((neuron) => runtime.getEvent(layer.index, neuron))),
    // These are means over the text so far.
    layerRates: shownLayers.map((layer) => runtime.countEvents(layer.index) / layer.numNeurons / text.numSteps),
    eventsPerToken: sumOverLayers(runtime.countEvents) / text.numSteps,
    operationsPerToken: runtime.countOperations() / text.numSteps,
  };
}

function isLongEnough(step) {
  const endsSentence = ".!?".includes(String.fromCharCode(step.bytes.at(-1)));
  return text.numGeneratedBytes >= (endsSentence ? MIN_BYTES : MAX_BYTES);
}

// Runs at full speed for a moment. The page decides how fast to show the steps, and stops by not asking for more.
function advance() {
  const endMs = performance.now() + SLICE_MS;
  const steps = [];
  let isDone;
  do {
    const step = takeStep();
    if (step) steps.push(step);
    isDone = !step || isLongEnough(step);
  } while (!isDone && performance.now() < endMs);
  const seconds = text.generatingMs / 1000;
  const numGeneratedTokens = text.numSteps - text.promptTokens.length;
  const speed = { bytesPerSecond: text.numGeneratedBytes / seconds, tokensPerSecond: numGeneratedTokens / seconds };
  return { steps, isDone, speed };
}
