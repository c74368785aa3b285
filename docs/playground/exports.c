// What worker.js calls. JavaScript can pass only numbers, so this keeps the structs of spikemesh.h on the C side.
// Each instance of the WebAssembly module holds one model, and is discarded with it. The stack has only 64 KB, so
// worker.js allocates the buffers for text and tokens.

#include <stdlib.h>

#include "spikemesh.h"

#define EXPORT(name) __attribute__((export_name(#name)))

static sm_model *model;
static sm_sampler sampler;

EXPORT(allocate) void *allocate(size_t size) { return malloc(size); }

// Returns an error, or NULL.
EXPORT(open) const char *open_model(const void *file, size_t size) {
    const char *error = NULL;
    model = sm_open(file, size, &error);
    return error;
}

EXPORT(encode) size_t encode(const uint8_t *text, size_t size, uint16_t *tokens) {
    return sm_encode(sm_get_tokenizer(model), text, size, tokens);
}

EXPORT(decode) int decode(int token, uint8_t *bytes) { return sm_decode(sm_get_tokenizer(model), token, bytes); }

// Starts a new text, and returns how many bytes of the prompt to read. The first sampled token begins with the others,
// so they must stay in place until then.
EXPORT(start) size_t start(const uint8_t *prompt, size_t size, float temperature, uint64_t seed) {
    size_t split = sm_split_prompt(model, prompt, size);
    sampler = (sm_sampler){
        .temperature = temperature, .random_state = seed, .prefix = prompt + split, .prefix_size = size - split};
    return split;
}

EXPORT(step) const float *step(int token, bool is_generated) { return sm_step(model, token, is_generated); }

EXPORT(sample) int sample(void) { return sm_sample(model, &sampler); }

EXPORT(getLoss) float get_loss(int token) { return sm_loss(model, token); }

EXPORT(countOperations) double count_operations(void) { return sm_get_statistics(model).num_synaptic_operations; }

EXPORT(countLayers) int count_layers(void) { return sm_get_statistics(model).num_populations; }

EXPORT(countNeurons) int count_neurons(int layer) { return sm_get_population(model, layer).num_neurons; }

EXPORT(countEvents) double count_events(int layer) { return sm_get_population(model, layer).num_events; }

EXPORT(getEvent) int get_event(int layer, int neuron) { return sm_get_population(model, layer).events[neuron]; }
