// Runs a spikemesh language model, one token at a time. It needs GCC or Clang and a little-endian CPU of 32 or 64 bits.
//
//     sm_model *model = sm_open(file, file_size, &error);
//     const sm_tokenizer *tokenizer = sm_get_tokenizer(model);
//     size_t num_tokens = sm_encode(tokenizer, prompt, prompt_size, tokens);
//     sm_step(model, SM_END_OF_TEXT, false);
//     for (size_t i = 0; i < num_tokens; i++) sm_step(model, tokens[i], false);
//     sm_sampler sampler = {.temperature = 0.7f};
//     for (int i = 0; i < 100; i++) {
//         int token = sm_sample(model, &sampler);
//         if (token == SM_END_OF_TEXT) break;
//         uint8_t bytes[SM_MAX_TOKEN_BYTES];
//         fwrite(bytes, 1, sm_decode(tokenizer, token, bytes), stdout);
//         sm_step(model, token, true);
//     }
//
// example.c is a whole program, which also continues prompts that end within a word (see sm_split_prompt).
//
// An sm_model reads one text, and one thread at a time may use it. To read several texts at once, open the same file
// several times.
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

// --- The tokenizer. Tokens 0 to 255 are single bytes, and those from 257 on join two earlier tokens.

enum {
    SM_END_OF_TEXT = 256,  // This token precedes each text, and the model samples it to end one. It has no bytes.
    SM_MAX_TOKEN_BYTES = 32,
    SM_MAX_WORD_BYTES = 129,
};

// A list of merges. The functions below trust it. sm_open checks the one in a file.
typedef struct {
    int num_merges;
    const uint32_t *merges;  // Token 257 + i joins the tokens in the high and the low 16 bits of merges[i].
    const uint32_t *order;   // The indices that sort `merges`.
} sm_tokenizer;

SM_API const sm_tokenizer *sm_get_tokenizer(const sm_model *model);

// Encodes any bytes, and returns the number of tokens. `tokens` must have room for `size` of them.
SM_API size_t sm_encode(const sm_tokenizer *tokenizer, const uint8_t *text, size_t size, uint16_t *tokens);

// Writes up to SM_MAX_TOKEN_BYTES bytes of a token, and returns their number. They may end within a UTF-8 character.
// The end-of-text token and IDs that the tokenizer lacks have no bytes.
SM_API int sm_decode(const sm_tokenizer *tokenizer, int token, uint8_t *bytes);

// Returns the size of the first word of a text. It depends only on the first SM_MAX_WORD_BYTES bytes. No token crosses
// the end of a word, so a long text can be encoded in pieces that end there.
SM_API int sm_measure_word(const uint8_t *text, size_t size);

// --- Reading and writing text

// Reads one token, and returns the `vocab_size` logits of the next one. The next call overwrites them. Returns NULL,
// and reads nothing, if the model has no such token.
//
// Set `is_generated` for tokens that the model has produced itself. Otherwise it copies from them, and soon loops.
// The next token without this flag, such as a user's reply, turns all earlier text into a prompt that it may copy from.
SM_API const float *sm_step(sm_model *model, int token, bool is_generated);

// Returns the loss, in nats, of the latest step's prediction if `token` comes next. It is infinite if the model has no
// such token, and NaN if any logit is NaN.
SM_API float sm_loss(const sm_model *model, int token);

typedef struct {
    float temperature;      // 0 always picks the most likely token.
    int top_k;              // Consider only this many of the most likely tokens. 0 considers all.
    float top_p;            // Of those, consider only the most likely whose probabilities add up to this. 0 or 1: all.
    uint64_t random_state;  // Set it to any seed. Each sample advances it.
    const uint8_t *prefix;  // The next token must begin with these bytes. See sm_split_prompt.
    size_t prefix_size;     // Each sample sets this back to 0.
} sm_sampler;

// Samples the next token from the latest step's prediction. Only tokens that keep the text valid UTF-8 are considered.
// Returns SM_END_OF_TEXT if the model ends the text, or if no token has the prefix.
SM_API int sm_sample(sm_model *model, sm_sampler *sampler);

// Returns how many bytes of a prompt to encode and read. Make the rest the sampler's prefix (token healing).
//
// A prompt may end in a blank or within a word, where the model has never seen a token end. This function lets the
// model judge where the prompt's last token most probably begins, and then calls sm_reset. It reads the last 64 bytes
// once for each possible split. Prose has a few such splits, and no prompt has more than SM_MAX_TOKEN_BYTES. A model
// without merges needs no healing, and gets `size`.
SM_API size_t sm_split_prompt(sm_model *model, const uint8_t *prompt, size_t size);

// --- Looking inside. The counts start at sm_open or sm_reset.

typedef struct {
    uint64_t num_steps;
    uint64_t num_synaptic_operations;  // One for each weight that an event has reached.
    uint64_t num_weight_bytes;         // The size of those weights.
    uint64_t num_memory_bytes;         // All that sm_open has allocated.
    int num_populations;               // Two per block, and then that of the output layer.
    int max_event;                     // 1 for binary spikes, and at most 127.
    int vocab_size;                    // The number of logits.
} sm_statistics;

SM_API sm_statistics sm_get_statistics(const sm_model *model);

typedef struct {
    uint64_t num_events;    // How often any of the neurons has fired.
    const uint8_t *events;  // What each neuron has sent at the latest step, from 0 to max_event.
    int num_neurons;
} sm_population;

// Returns a layer of neurons, or one without neurons if there is no such index.
SM_API sm_population sm_get_population(const sm_model *model, int index);

// Returns how much the copy head has added to a logit, at the latest step, because of the token that was read `age`
// steps before that step. It is 0 if the model has no copy head.
SM_API float sm_get_copy_logit(const sm_model *model, int age);

#ifdef __cplusplus
}
#endif
#endif
