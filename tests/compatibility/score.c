// Prints the loss in nats and the tokens of each line of the standard input, given the model file in the argument.

#include <stdio.h>
#include <string.h>

#include "spikemesh.h"

int main(int argc, char **argv) {
    static uint64_t contents[1 << 17];  // This type aligns the file.
    FILE *file = argc == 2 ? fopen(argv[1], "rb") : NULL;
    if (!file) return 2;
    size_t size = fread(contents, 1, sizeof contents, file);
    fclose(file);
    const char *error;
    sm_model *model = sm_open(contents, size, &error);
    if (!model) {
        fputs(error, stderr);
        return 1;
    }

    char line[256];
    while (fgets(line, sizeof line, stdin)) {
        uint16_t tokens[sizeof line];
        size_t num_tokens = sm_encode(sm_get_tokenizer(model), (const uint8_t *)line, strcspn(line, "\n"), tokens);
        float loss = 0;
        sm_reset(model);
        sm_step(model, SM_END_OF_TEXT, false);
        for (size_t i = 0; i < num_tokens; i++) {
            loss += sm_loss(model, tokens[i]);
            sm_step(model, tokens[i], false);
        }
        printf("%f", loss);
        for (size_t i = 0; i < num_tokens; i++) printf(" %d", tokens[i]);
        putchar('\n');
    }
    sm_close(model);
    return 0;
}
