// Runs a spikemesh language model, one byte at a time. It needs GCC or Clang and a little-endian CPU of 32 or 64 bits.
//
//     sm_model *model = sm_open(file, file_size, &error);
//     for (each byte of the prompt) sm_step(model, byte, false);
//     for (;;) {
//         uint8_t byte = sm_sample(model, &sampler);
//         sm_step(model, byte, true);
//     }
//
// example.c is a whole program. An sm_model reads one text, and one thread at a time may use it. To read several texts
// at once, open the same file several times.
#ifndef SPIKEMESH_H
#define SPIKEMESH_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

// Define this to export the functions from a library, or as `static` to keep them private.
#ifndef SM_API
#define SM_API
#endif

#ifdef __cplusplus
extern "C" {
#endif

typedef struct sm_model sm_model;

// Prepares a model file for inference. This is the only function that allocates memory.
//
// The weights are read in place, so `file` can be in memory, in a mapping or in flash. It must start at a multiple of 8
// bytes, and must not change until sm_close. Its contents need not be trusted: no file can cause an access out of
// bounds or undefined behavior, or take more memory than 20 times its size plus 200 kB. The weights' values are not
// checked, so a damaged file can give logits that are infinite or NaN.
//
// Returns NULL on failure, and then sets *error to a constant string, unless `error` is NULL.
SM_API sm_model *sm_open(const void *file, size_t size, const char **error);

// Frees a model. It may be NULL.
SM_API void sm_close(sm_model *model);

// Starts a new text.
SM_API void sm_reset(sm_model *model);

// Reads one byte, and returns the 256 logits of the next one. The next call overwrites them.
//
// Set `is_generated` for bytes that the model has produced itself. Otherwise it copies from them, and soon loops.
// The next byte without this flag, such as a user's reply, turns all earlier text into a prompt that it may copy from.
SM_API const float *sm_step(sm_model *model, uint8_t byte, bool is_generated);

// Returns the loss, in nats, of the latest step's prediction if `byte` comes next.
SM_API float sm_loss(const sm_model *model, uint8_t byte);

typedef struct {
    float temperature;      // 0 always picks the most likely byte.
    int top_k;              // Consider only this many of the most likely bytes. 0 considers all.
    float top_p;            // Of those, consider only the most likely whose probabilities add up to this. 0 or 1: all.
    uint64_t random_state;  // Set it to any seed. Each sample advances it.
} sm_sampler;

// Samples the next byte from the latest step's prediction. Only bytes that keep the text valid UTF-8 are considered.
// There is no prediction before the first step, so read a newline if the prompt is empty.
SM_API uint8_t sm_sample(const sm_model *model, sm_sampler *sampler);

// --- Looking inside. The counts start at sm_open or sm_reset.

typedef struct {
    uint64_t num_steps;
    uint64_t num_synaptic_operations;  // One for each weight that an event has reached.
    uint64_t num_weight_bytes;         // The size of those weights.
    uint64_t num_memory_bytes;         // All that sm_open has allocated.
    int num_populations;               // Two per block, and then that of the output layer.
    int max_event;                     // 1 for binary spikes, and at most 127.
} sm_statistics;

SM_API sm_statistics sm_get_statistics(const sm_model *model);

typedef struct {
    uint64_t num_events;    // How often any of the neurons has fired.
    const uint8_t *events;  // What each neuron has sent at the latest step, from 0 to max_event.
    int num_neurons;
} sm_population;

// Returns a layer of neurons, or one without neurons if there is no such index.
SM_API sm_population sm_get_population(const sm_model *model, int index);

// Returns how much the copy head has added, at the latest step, to the logit of the byte that was read `age` steps
// before that step. It is 0 if the model has no copy head.
SM_API float sm_get_copy_logit(const sm_model *model, int age);

#ifdef __cplusplus
}
#endif
#endif
