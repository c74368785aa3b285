// A libFuzzer target that damages model files, opens them and calls all of the runtime. fuzzing.py builds it.
//
// The runtime skips a file's JSON. So the first 8 bytes of the JSON seed the choice of calls, and a saved input repeats
// its finding. libFuzzer passes each input in a heap block of exactly its size.

#include <assert.h>
#include <float.h>
#include <limits.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "spikemesh.h"

#define PICK(array) (array)[draw(sizeof(array) / sizeof *(array))]

enum {
    SEED_OFFSET = 8,
    NUM_HEADER_WORDS = 16,   // the index's magic number, version and settings, which end with the number of merges
    MAX_TEXT_BYTES = 300,    // more than two of the longest words
    LONG_TEXT = 1100,        // more steps than the copy head's window
    LONG_TEXT_ODDS = 20000,  // One seed in this many reads such a text, and so does the seed 0.
};

static uint64_t random_state;

// Returns a number in [0, limit).
static uint32_t draw(uint64_t limit) {
    random_state = random_state * 6364136223846793005u + 1442695040888963407u;
    return (uint32_t)((random_state >> 32) % limit);
}

// ---------------------------------------------------------------------------------------------------------------------
// The runtime's allocator

static struct {
    int num_calls;
    int failing_call;  // counted from 1, or 0 for none
    int num_blocks;    // that have not been freed
    uint64_t num_bytes;
} heap;

void *counting_calloc(size_t count, size_t size) {
    heap.num_calls++;
    if (heap.num_calls == heap.failing_call) return NULL;
    heap.num_blocks++;
    heap.num_bytes += count * size;
    return calloc(count, size);
}

void counting_free(void *block) {
    heap.num_blocks--;
    free(block);
}

// ---------------------------------------------------------------------------------------------------------------------
// Using a file

static sm_model *open_checked(const uint8_t *file, size_t size, int failing_call) {
    memset(&heap, 0, sizeof heap);
    heap.failing_call = failing_call;
    const char *error = NULL;
    sm_model *model = sm_open(file, size, &error);
    assert(heap.num_bytes <= 20 * (uint64_t)size + 200000);  // the promise in spikemesh.h
    if (model) {
        assert(sm_get_statistics(model).num_memory_bytes == heap.num_bytes);
    } else {
        assert(error && error[0] != '\0');
        assert(heap.num_blocks == 0);
    }
    return model;
}

// Returns a text in a heap block of exactly its size. Its parts are tokens, odd bytes and long runs of one byte.
static uint8_t *draw_text(const sm_model *model, size_t size) {
    static const uint8_t odd_bytes[] = {'a', 'B', '7', '.', ' ', '\n', 0, 0x80, 0xC2, 0xE0, 0xED, 0xF0, 0xF4, 0xFF};
    const sm_tokenizer *tokenizer = sm_get_tokenizer(model);
    uint8_t *text = malloc(size);
    for (size_t end = 0; end < size;) {
        uint8_t part[MAX_TEXT_BYTES];
        size_t part_size = draw(16) == 0 ? draw(MAX_TEXT_BYTES) : 1;
        memset(part, PICK(odd_bytes), part_size);
        if (draw(2)) part_size = sm_decode(tokenizer, SM_END_OF_TEXT + draw(tokenizer->num_merges + 2), part);
        for (size_t i = 0; i < part_size && end < size; i++) text[end++] = part[i];
    }
    return text;
}

// Any text decodes to itself, even if the merges' order is damaged.
static void check_round_trip(const sm_model *model) {
    const sm_tokenizer *tokenizer = sm_get_tokenizer(model);
    size_t size = draw(MAX_TEXT_BYTES) >> draw(4);
    uint8_t *text = draw_text(model, size);
    uint16_t *tokens = malloc(size * sizeof *tokens);
    size_t num_tokens = sm_encode(tokenizer, text, size, tokens);
    size_t end = 0;
    for (size_t i = 0; i < num_tokens; i++) {
        assert(tokens[i] < sm_get_statistics(model).vocab_size);
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        size_t token_size = sm_decode(tokenizer, tokens[i], bytes);
        assert(token_size > 0 && memcmp(text + end, bytes, token_size) == 0);
        end += token_size;
    }
    assert(end == size);
    free(tokens);
    free(text);
}

// Samples a token that begins with `prefix`, or the end-of-text token.
static int sample(sm_model *model, const uint8_t *prefix, size_t prefix_size) {
    static const float temperatures[] = {0, 0.7f, 1, -1, FLT_TRUE_MIN, FLT_MAX, INFINITY, NAN};
    static const float top_ps[] = {0.9f, 0, -1, FLT_TRUE_MIN, 2, INFINITY, NAN};
    static const int top_ks[] = {1, 40, 256, 257, -1, INT_MAX, INT_MIN};
    sm_sampler sampler = {
        .temperature = PICK(temperatures), .random_state = random_state, .prefix = prefix, .prefix_size = prefix_size};
    if (draw(8) == 0) sampler.top_p = PICK(top_ps);  // Sorting takes longer than a step.
    if (draw(8) == 0) sampler.top_k = PICK(top_ks);
    int token = sm_sample(model, &sampler);
    assert(sampler.prefix_size == 0);
    if (token == SM_END_OF_TEXT) return token;

    uint8_t bytes[SM_MAX_TOKEN_BYTES];
    size_t size = sm_decode(sm_get_tokenizer(model), token, bytes);
    assert(size > 0 && size >= prefix_size);
    for (size_t i = 0; i < prefix_size; i++) assert(bytes[i] == prefix[i]);
    // UTF-8 has no such bytes.
    for (size_t i = prefix_size; i < size; i++) assert(bytes[i] != 0xC0 && bytes[i] != 0xC1 && bytes[i] <= 0xF4);
    return token;
}

// Some token continues the bytes that sm_split_prompt holds back, whatever the prompt and the weights are.
static void heal_prompt(sm_model *model) {
    size_t size = draw(80) >> draw(5);
    uint8_t *prompt = draw_text(model, size);
    size_t split = sm_split_prompt(model, prompt, size);
    assert(split <= size && sm_get_statistics(model).num_steps == 0);
    uint16_t tokens[80];
    size_t num_tokens = sm_encode(sm_get_tokenizer(model), prompt, split, tokens);
    for (size_t i = 0; i < num_tokens; i++) sm_step(model, tokens[i], false);
    if (split < size) assert(sample(model, prompt + split, size - split) != SM_END_OF_TEXT);
    sample(model, prompt, size);  // Usually no token has this prefix.
    free(prompt);
}

static void look_inside(const sm_model *model) {
    sm_statistics statistics = sm_get_statistics(model);
    sm_population population = sm_get_population(model, (int)draw(statistics.num_populations + 2) - 1);
    for (int i = 0; i < population.num_neurons; i++) assert(population.events[i] <= statistics.max_event);
    static const int ages[] = {INT_MIN, -1, 0, 1, 2, 1023, 1024, INT_MAX};
    sm_get_copy_logit(model, PICK(ages));
}

static void read_text(sm_model *model, int length) {
    int vocab_size = sm_get_statistics(model).vocab_size;
    int tokens[] = {'a', 'a', 'a', ' ', 0, 0x80, 0xC2, 0xE0, 0xED, 0xF0, 0xF4, 0xFF, vocab_size - 1, vocab_size, -1};
    for (int i = 0; i < length; i++) {
        bool is_generated = draw(3) == 0;
        int token = is_generated ? sample(model, NULL, 0) : PICK(tokens);
        // The end-of-text token empties the copy head's window, which the long text must fill.
        if (length == LONG_TEXT && (token == SM_END_OF_TEXT || token < 0 || token == vocab_size)) token = 'a';
        if (draw(4) == 0) sm_loss(model, token);
        bool is_token = token >= 0 && token < vocab_size;
        assert((sm_step(model, token, is_generated) != NULL) == is_token);
        look_inside(model);
    }
}

// Reads a text. A reset must then undo it, even if it has filled the state with NaN.
static void use(sm_model *model, int text_length) {
    static float first_logits[1 << 16];
    size_t num_bytes = sm_get_statistics(model).vocab_size * sizeof(float);
    look_inside(model);
    memcpy(first_logits, sm_step(model, 'a', false), num_bytes);
    if (draw(2) == 0) check_round_trip(model);
    if (draw(32) == 0) heal_prompt(model);  // It takes many steps.
    read_text(model, text_length);
    sm_reset(model);
    assert(memcmp(first_logits, sm_step(model, 'a', false), num_bytes) == 0);
}

static long num_opened;

static void print_num_opened(void) { fprintf(stderr, "stat::opened: %ld\n", num_opened); }

int LLVMFuzzerInitialize(int *argc, char ***argv) { return atexit(print_num_opened); }

int LLVMFuzzerTestOneInput(const uint8_t *file, size_t size) {
    uint64_t seed = 0;
    if (size >= SEED_OFFSET + sizeof seed) memcpy(&seed, file + SEED_OFFSET, sizeof seed);
    random_state = seed;

    sm_model *model = open_checked(file, size, 0);
    if (!model) return 0;
    num_opened++;
    int num_allocations = heap.num_calls;
    use(model, seed % LONG_TEXT_ODDS == 0 ? LONG_TEXT : (int)draw(6));
    assert(heap.num_calls == num_allocations);
    sm_close(model);
    assert(heap.num_blocks == 0);

    if (draw(4) == 0) assert(!open_checked(file, size, 1 + (int)draw(num_allocations)));
    if (draw(16) == 0) assert(!sm_open(file + 1, size - 1, NULL));
    return 0;
}

// ---------------------------------------------------------------------------------------------------------------------
// Damaging a file

typedef struct {
    uint8_t *bytes;
    size_t size;
    uint32_t *words;  // the tensors, which start with the index
    size_t num_words;
} File;

static bool opens(const File *file) {
    sm_model *model = open_checked(file->bytes, file->size, 0);
    sm_close(model);
    return model != NULL;
}

static uint32_t change_word(uint32_t word) {
    uint32_t power = 1u << draw(32);
    uint32_t values[] = {0, 1, word - 1, word + 1, word / 2, word * 2, word ^ power, power - 1, power, draw(256), ~0u};
    return PICK(values);
}

// Returns how many words the tokenizer has after the settings: its merges, and then their order.
static size_t count_tokenizer_words(const File *file) { return 2 * (size_t)file->words[NUM_HEADER_WORDS - 1]; }

// Returns one of the words after the tokenizer. In these small files, most of them are offsets and shuffles.
static uint32_t *pick_entry(const File *file) {
    size_t position = NUM_HEADER_WORDS + count_tokenizer_words(file) + draw(16u << draw(6));
    return file->words + position % (file->num_words - 1);
}

// Makes a merge join any two tokens, including itself and later ones, or changes the merges' order.
static void damage_tokenizer(const File *file) {
    size_t num_words = count_tokenizer_words(file);
    uint32_t *word = file->words + (NUM_HEADER_WORDS + draw(num_words + 1)) % file->num_words;
    uint32_t left = SM_END_OF_TEXT + draw(num_words / 2 + 2);
    uint32_t right = SM_END_OF_TEXT + draw(num_words / 2 + 2);
    *word = draw(2) ? left << 16 | right : change_word(*word);
}

// Returns an entry that looks like an offset: its low word is too large for a shuffle, and its high word is 0.
static uint32_t *pick_offset(const File *file) {
    uint32_t *entry = pick_entry(file);
    for (int i = 0; i < 100 && (entry[0] < 128 || entry[1] != 0); i++) entry = pick_entry(file);
    return entry;
}

// AddressSanitizer sees a read beyond a tensor only at the end of the file. So this moves a tensor as far back as the
// loader allows, by bisection.
static void move_to_end(const File *file, uint32_t *offset) {
    uint32_t accepted = 0;
    uint32_t refused = (uint32_t)file->num_words + 2;
    while (refused - accepted > 1) {
        uint32_t middle = (accepted + refused) / 2;
        *offset = 4 * middle;
        if (opens(file)) {
            accepted = middle;
        } else {
            refused = middle;
        }
    }
    *offset = 4 * accepted + 3;
    while (*offset % 4 != 0 && !opens(file)) --*offset;
}

// A strip can begin before its matrix. AddressSanitizer sees that only at the start of the file, so this removes the
// JSON, except for the seed, and moves a tensor to the front.
static void move_to_start(File *file, uint32_t *offset) {
    *offset = 4 * draw(draw(2) ? 4 : 20);
    uint64_t json_size = sizeof(uint64_t);
    if ((uint8_t *)file->words - file->bytes < 16) return;
    memcpy(file->bytes, &json_size, sizeof json_size);
    memmove(file->bytes + 16, file->words, 4 * file->num_words);
    file->size = 16 + 4 * file->num_words;
}

static void fill_with_float(const File *file) {
    static const float values[] = {NAN, INFINITY, -INFINITY, FLT_MAX, -FLT_MAX, FLT_TRUE_MIN, 0, 1e10f, -100, 100};
    float value = PICK(values);
    size_t start = draw(2) ? *pick_offset(file) / 4 : draw(file->num_words);
    size_t end = start + (1u << draw(8));
    for (size_t i = start; i < end && i < file->num_words; i++) memcpy(file->words + i, &value, sizeof value);
}

static void change_json_size(const File *file) {
    uint64_t correct = (uint64_t)((uint8_t *)file->words - file->bytes) - 8;
    uint32_t shift = draw(17);
    uint64_t values[] = {0, correct + shift - 8, file->size - shift, UINT64_MAX - shift, correct | 1ull << 32};
    uint64_t json_size = PICK(values);
    memcpy(file->bytes, &json_size, sizeof json_size);
}

// The loader refuses a file that is smaller than all its tensors together, so a larger setting needs more bytes.
static void pad(File *file, size_t max_size) {
    size_t num_added = draw(max_size - file->size + 1) >> draw(8);
    memset(file->bytes + file->size, (int)draw(256), num_added);
    file->size += num_added;
}

static void damage(File *file, size_t max_size) {
    uint32_t *setting = file->words + draw(NUM_HEADER_WORDS);
    uint32_t *entry = pick_entry(file);
    uint32_t *offset = pick_offset(file);
    switch (draw(19)) {
        case 0:
        case 1: *setting = change_word(*setting); break;
        case 2:
        case 3:
            *setting = change_word(*setting);
            pad(file, max_size);
            break;
        case 4:
        case 5: *entry = change_word(*entry); break;
        case 6: *entry = *pick_entry(file); break;    // A shuffle repeats a neuron.
        case 7: *offset = *pick_offset(file); break;  // Two tensors overlap.
        case 8: *offset = 4 * draw(file->num_words); break;
        case 9: move_to_end(file, offset); break;
        case 10:  // The offset plus the tensor's size wraps around.
            offset[0] = 0u - 4 * draw(64);
            offset[1] = draw(2) ? ~0u : 0;
            break;
        case 11: change_json_size(file); break;
        case 12: file->size = draw(2) ? file->size - 1 - draw(8) : draw(file->size) >> draw(12); break;
        case 13: file->words[draw(file->num_words)] = draw(1ull << 32); break;
        case 14: move_to_start(file, offset); break;
        case 15:
        case 16: damage_tokenizer(file); break;
        default: fill_with_float(file);
    }
}

size_t LLVMFuzzerMutate(uint8_t *bytes, size_t size, size_t max_size);

size_t LLVMFuzzerCustomMutator(uint8_t *bytes, size_t size, size_t max_size, unsigned seed) {
    random_state = seed;
    uint64_t json_size = 0;
    if (size >= 8) memcpy(&json_size, bytes, sizeof json_size);
    bool has_index = json_size % 8 == 0 && json_size < size && size - json_size > 8 + 4 * NUM_HEADER_WORDS;
    if (has_index && draw(16) != 0) {
        File file = {bytes, size, (uint32_t *)(bytes + 8 + json_size), (size - 8 - json_size) / 4};
        damage(&file, max_size);
        size = file.size;
    } else {
        size = LLVMFuzzerMutate(bytes, size, max_size);
    }
    uint64_t calls_seed = draw(1ull << 32);
    if (size >= SEED_OFFSET + sizeof calls_seed) memcpy(bytes + SEED_OFFSET, &calls_seed, sizeof calls_seed);
    return size;
}
