// Reads a text from stdin with a model file, for comparisons between processors. programs.py builds it.
//
//     driver MODEL_FILE logits                                prints the logits after each token as raw floats
//     driver MODEL_FILE loss                                  prints the text's loss in nats
//     driver MODEL_FILE sample TEMPERATURE TOP_K TOP_P SEED   prints up to 200 more tokens

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#ifdef _WIN32
#include <fcntl.h>
#include <io.h>
#endif

#include "spikemesh.h"

static sm_model *open_path(const char *path) {
    FILE *file = fopen(path, "rb");
    assert(file);
    fseek(file, 0, SEEK_END);
    size_t size = (size_t)ftell(file);
    rewind(file);
    void *contents = malloc(size);
    size = fread(contents, 1, size, file);
    const char *error;
    sm_model *model = sm_open(contents, size, &error);
    if (!model) fputs(error, stderr);
    return model;
}

enum { MAX_TEXT_BYTES = 1 << 24 };

static uint8_t text[MAX_TEXT_BYTES];
static uint16_t tokens[MAX_TEXT_BYTES];

// Encodes the first `size` bytes of the text, and returns the number of tokens.
static size_t encode(const sm_model *model, size_t size) {
    return sm_encode(sm_get_tokenizer(model), text, size, tokens);
}

static void print_logits(sm_model *model, size_t size) {
    size_t num_tokens = encode(model, size);
    size_t vocab_size = (size_t)sm_get_statistics(model).vocab_size;
    sm_step(model, SM_END_OF_TEXT, false);
    for (size_t i = 0; i < num_tokens; i++) fwrite(sm_step(model, tokens[i], false), sizeof(float), vocab_size, stdout);
}

// As in `spikemesh eval`, the first token is predicted from the end-of-text token.
static void print_loss(sm_model *model, size_t size) {
    size_t num_tokens = encode(model, size);
    double total = 0;
    sm_step(model, SM_END_OF_TEXT, false);
    for (size_t i = 0; i < num_tokens; i++) {
        total += sm_loss(model, tokens[i]);
        sm_step(model, tokens[i], false);
    }
    printf("%.17g\n", total);
}

// The output begins with the bytes that sm_split_prompt has held back.
static void print_sample(sm_model *model, size_t size, char **options) {
    size_t split = sm_split_prompt(model, text, size);
    sm_sampler sampler = {
        .temperature = strtof(options[0], NULL),
        .top_k = atoi(options[1]),
        .top_p = strtof(options[2], NULL),
        .random_state = strtoull(options[3], NULL, 10),
        .prefix = text + split,
        .prefix_size = size - split,
    };
    size_t num_tokens = encode(model, split);
    sm_step(model, SM_END_OF_TEXT, false);
    for (size_t i = 0; i < num_tokens; i++) sm_step(model, tokens[i], false);
    for (int i = 0; i < 200; i++) {
        int token = sm_sample(model, &sampler);
        if (token == SM_END_OF_TEXT) return;
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        fwrite(bytes, 1, (size_t)sm_decode(sm_get_tokenizer(model), token, bytes), stdout);
        sm_step(model, token, true);
    }
}

int main(int argc, char **argv) {
#ifdef _WIN32
    _setmode(_fileno(stdin), _O_BINARY);
    _setmode(_fileno(stdout), _O_BINARY);
#endif
    assert(argc == 3 || argc == 7);
    sm_model *model = open_path(argv[1]);
    if (!model) return 1;
    size_t size = fread(text, 1, sizeof text, stdin);
    assert(feof(stdin));
    if (strcmp(argv[2], "logits") == 0) print_logits(model, size);
    if (strcmp(argv[2], "loss") == 0) print_loss(model, size);
    if (strcmp(argv[2], "sample") == 0) print_sample(model, size, argv + 3);
    return 0;
}
