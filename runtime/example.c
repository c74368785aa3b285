// Continues a prompt with a model file.
//
//     cc -O3 -march=native -ffp-contract=off -fno-trapping-math -o generate example.c spikemesh.c -lm
//     ./generate model.safetensors "Once upon a time" [number of bytes] [seed]

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "spikemesh.h"

#ifdef _WIN32
// By default, Windows converts arguments and paths to a legacy code page, and writes "\r\n" for "\n".
#include <fcntl.h>
#include <io.h>
#include <windows.h>

// Returns the program's arguments in UTF-8. They live until it exits.
static char **get_utf8_arguments(int *argc) {
    wchar_t **wide = CommandLineToArgvW(GetCommandLineW(), argc);
    char **argv = wide ? calloc((size_t)*argc + 1, sizeof *argv) : NULL;
    if (!argv) abort();
    for (int i = 0; i < *argc; i++) {
        int size = WideCharToMultiByte(CP_UTF8, 0, wide[i], -1, NULL, 0, NULL, NULL);
        argv[i] = malloc((size_t)size);
        if (!argv[i]) abort();
        WideCharToMultiByte(CP_UTF8, 0, wide[i], -1, argv[i], size, NULL, NULL);
    }
    return argv;
}

static FILE *open_utf8_path(const char *path) {
    static wchar_t wide[32768];  // as long as a command line can be
    MultiByteToWideChar(CP_UTF8, 0, path, -1, wide, sizeof wide / sizeof *wide);
    return _wfopen(wide, L"rb");
}

// A long has 32 bits on Windows.
#define fseek _fseeki64
#define ftell _ftelli64
#else
static FILE *open_utf8_path(const char *path) { return fopen(path, "rb"); }
#endif

// Returns a file's contents, or NULL with the reason in errno. With mmap instead, processes would share one copy.
static void *read_file(const char *path, size_t *size) {
    FILE *file = open_utf8_path(path);
    if (!file) return NULL;
    getc(file);  // A folder can be opened, but not read.
    int64_t length = ferror(file) || fseek(file, 0, SEEK_END) != 0 ? -1 : ftell(file);
    void *contents = length < 0 ? NULL : malloc((size_t)length + 1);  // malloc(0) may return NULL.
    if (contents) {
        rewind(file);
        *size = fread(contents, 1, (size_t)length, file);  // sm_open notices if a part is missing.
    }
    fclose(file);
    return contents;
}

// Returns whether `text` is a whole number from 0 to 2^64 - 1.
static bool parse_number(const char *text, uint64_t *number) {
    char *end;
    errno = 0;
    *number = strtoull(text, &end, 10);
    return text[0] >= '0' && text[0] <= '9' && *end == '\0' && errno == 0;
}

// Prints `prompt` and up to `num_bytes` more. Returns false if there is not enough memory.
static bool continue_prompt(sm_model *model, const char *prompt, uint64_t num_bytes, uint64_t seed) {
    const sm_tokenizer *tokenizer = sm_get_tokenizer(model);
    const uint8_t *text = (const uint8_t *)prompt;
    size_t size = strlen(prompt);
    uint16_t *tokens = malloc((size + 1) * sizeof *tokens);  // malloc(0) may return NULL.
    if (!tokens) return false;

    // The model reads all but the prompt's last bytes, with which its own first token must begin.
    size_t split = sm_split_prompt(model, text, size);
    size_t num_tokens = sm_encode(tokenizer, text, split, tokens);
    sm_step(model, SM_END_OF_TEXT, false);
    for (size_t i = 0; i < num_tokens; i++) sm_step(model, tokens[i], false);
    free(tokens);
    fputs(prompt, stdout);

    sm_sampler sampler = {
        .temperature = 0.7f, .random_state = seed, .prefix = text + split, .prefix_size = size - split};
    for (;;) {
        int num_printed = (int)sampler.prefix_size;
        int token = sm_sample(model, &sampler);
        if (token == SM_END_OF_TEXT) return true;
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        int token_size = sm_decode(tokenizer, token, bytes);
        for (int i = num_printed; i < token_size; i++) {
            unsigned character_length = 1u + (bytes[i] >= 0xC0) + (bytes[i] >= 0xE0) + (bytes[i] >= 0xF0);
            if (character_length > num_bytes) return true;  // Do not end within a UTF-8 character.
            putchar(bytes[i]);
            num_bytes--;
        }
        sm_step(model, token, true);
    }
}

int main(int argc, char **argv) {
#ifdef _WIN32
    argv = get_utf8_arguments(&argc);
    _setmode(_fileno(stdout), _O_BINARY);
#endif
    uint64_t num_bytes = 200;
    uint64_t seed = 0;
    bool is_valid = argc >= 3 && argc <= 5;
    if (is_valid && argc > 3) is_valid = parse_number(argv[3], &num_bytes);
    if (is_valid && argc > 4) is_valid = parse_number(argv[4], &seed);
    if (!is_valid) {
        fputs("usage: generate MODEL_FILE PROMPT [NUMBER_OF_BYTES] [SEED]\n", stderr);
        fputs("The numbers must be whole and at least 0.\n", stderr);
        return 2;
    }
    const char *path = argv[1];
    const char *prompt = argv[2];

    size_t size = 0;
    void *file = read_file(path, &size);
    const char *error = NULL;
    sm_model *model = file ? sm_open(file, size, &error) : NULL;
    if (!model) {
        fprintf(stderr, "%s: %s\n", path, file ? error : strerror(errno));
        free(file);
        return 1;
    }

    bool is_done = continue_prompt(model, prompt, num_bytes, seed);
    if (is_done) {
        putchar('\n');
    } else {
        fputs("there is not enough memory for this prompt\n", stderr);
    }

    sm_close(model);
    free(file);
    return is_done ? 0 : 1;
}
