// Answers each request on the standard input with one timed turn. parts/timing.py is the other side.

#include "timer.h"

#include <stdio.h>
#include <stdlib.h>
#include <time.h>

// The tokens of the turn follow this.
typedef struct {
    uint32_t num_untimed;
    uint32_t num_timed;
    uint32_t num_logits;
} Request;

// The first `num_logits` logits of the turn's last step follow this.
typedef struct {
    double seconds;
    Counts counts;
} Reply;

_Noreturn void fail(const char *message) {
    fprintf(stderr, "%s\n", message);
    exit(1);
}

static double get_cpu_seconds(void) {
    struct timespec time;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &time);
    return (double)time.tv_sec + 1e-9 * (double)time.tv_nsec;
}

static void take_turn(Request request, const uint16_t *tokens) {
    start_turn();
    for (uint32_t i = 0; i < request.num_untimed; i++) step(*tokens++);

    const float *logits = NULL;
    Counts before = get_counts();
    double start = get_cpu_seconds();
    for (uint32_t i = 0; i < request.num_timed; i++) logits = step(*tokens++);
    Reply reply = {.seconds = get_cpu_seconds() - start};

    reply.counts = get_counts();
    reply.counts.num_operations -= before.num_operations;
    fwrite(&reply, sizeof reply, 1, stdout);
    if (request.num_logits) fwrite(logits, sizeof *logits, request.num_logits, stdout);
    fflush(stdout);
}

int main(int argc, char **argv) {
    (void)argc;
    open_contender(argv + 1);
    Request request;
    while (fread(&request, sizeof request, 1, stdin) == 1) {
        size_t length = (size_t)request.num_untimed + request.num_timed;
        uint16_t *tokens = malloc(length * sizeof *tokens);
        if (!tokens || fread(tokens, sizeof *tokens, length, stdin) != length) fail("cannot read the tokens of a turn");
        take_turn(request, tokens);
        free(tokens);
    }
    return 0;
}
