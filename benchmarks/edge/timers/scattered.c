// Each step fetches a random fifth of the rows of a buffer, as a model's events do, and computes nothing with them.
// The arguments are the buffer's size and the bytes per row.

#include <stdlib.h>
#include <string.h>

#include "timer.h"

enum { CACHE_LINE = 64, ROWS_AT_ONCE = 8, ROWS_AHEAD = 16, NUM_CHOICES = 16 };

static uint8_t *buffer;
static size_t row_bytes;
static size_t num_chosen;
static size_t *offsets[NUM_CHOICES];  // Steps take turns with these, so that they read different rows.
static int num_steps;
static Counts counts;

void open_contender(char **arguments) {
    size_t size = strtoull(arguments[0], NULL, 10);
    row_bytes = strtoull(arguments[1], NULL, 10);
    buffer = malloc(size);
    if (!buffer) fail("there is not enough memory for the buffer");
    memset(buffer, 1, size);
    num_chosen = size / row_bytes / 5;
    for (int choice = 0; choice < NUM_CHOICES; choice++) {
        offsets[choice] = calloc(num_chosen + ROWS_AT_ONCE + ROWS_AHEAD, sizeof(size_t));
        if (!offsets[choice]) fail("there is not enough memory for the rows");
        for (size_t i = 0; i < num_chosen; i++) offsets[choice][i] = (5 * i + (size_t)rand() % 5) * row_bytes;
    }
}

void start_turn(void) {}

const float *step(uint16_t token) {
    (void)token;
    const size_t *rows = offsets[num_steps++ % NUM_CHOICES];
    size_t sum = 0;
    for (size_t first = 0; first < num_chosen; first += ROWS_AT_ONCE) {
        for (size_t start = 0; start < row_bytes + CACHE_LINE - 1; start += CACHE_LINE) {
            size_t column = start < row_bytes ? start : row_bytes - 1;  // One byte of each line is enough.
            for (size_t i = first; i < first + ROWS_AT_ONCE; i++) {
                __builtin_prefetch(buffer + rows[i + ROWS_AHEAD] + column, 0, 2);
                sum += buffer[rows[i] + column];
            }
        }
    }
    if (sum < num_chosen) fail("the loop has not read its rows");
    counts.num_bytes_read += num_chosen * row_bytes;
    return NULL;
}

Counts get_counts(void) { return counts; }
