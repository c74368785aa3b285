// Each step reads a whole buffer. The arguments are its size, the number of parts that are read side by side, each
// from its start to its end, and how many bytes ahead to prefetch (0 leaves that to the processor).

#include <stdlib.h>
#include <sys/mman.h>

#include "timer.h"

enum { HUGE_PAGE = 2 << 20, CACHE_LINE = 64, LINES_PER_CHUNK = 4 };

// The widest vector that the processor has. The compiler would keep a wider one in memory.
#if defined(__AVX512F__)
typedef uint64_t Vector __attribute__((vector_size(64)));
#elif defined(__AVX2__)
typedef uint64_t Vector __attribute__((vector_size(32)));
#else
typedef uint64_t Vector __attribute__((vector_size(16)));
#endif

typedef struct {
    Vector lines[LINES_PER_CHUNK][CACHE_LINE / sizeof(Vector)];
} Chunk;

static Chunk *buffer;
static size_t num_chunks;
static size_t num_streams;
static size_t chunks_ahead;
static uint64_t expected_sum;
static Counts counts;

void open_contender(char **arguments) {
    size_t size = strtoull(arguments[0], NULL, 10);
    num_streams = strtoull(arguments[1], NULL, 10);
    chunks_ahead = strtoull(arguments[2], NULL, 10) / sizeof(Chunk);
    num_chunks = size / sizeof(Chunk);
    buffer = aligned_alloc(HUGE_PAGE, size + HUGE_PAGE);  // The last page is only prefetched.
    if (!buffer) fail("there is not enough memory for the buffer");
    madvise(buffer, size, MADV_HUGEPAGE);
    // Pages that were never written would all be the same page of zeros, which stays in the cache.
    uint64_t *words = (uint64_t *)buffer;
    for (size_t i = 0; i < size / sizeof *words; i++) {
        words[i] = i;
        expected_sum += i;
    }
}

void start_turn(void) {}

const float *step(uint16_t token) {
    (void)token;
    size_t stream_chunks = num_chunks / num_streams;
    Vector sums = {0};
    for (size_t i = 0; i < stream_chunks; i++) {
        for (size_t stream = 0; stream < num_streams; stream++) {
            const Chunk *chunk = buffer + stream * stream_chunks + i;
            for (int line = 0; line < LINES_PER_CHUNK; line++) {
                if (chunks_ahead) __builtin_prefetch(chunk[chunks_ahead].lines[line]);
                for (size_t k = 0; k < CACHE_LINE / sizeof(Vector); k++) sums += chunk->lines[line][k];
            }
        }
    }
    uint64_t sum = 0;
    for (size_t k = 0; k < sizeof(Vector) / sizeof sum; k++) sum += sums[k];
    if (sum != expected_sum) fail("the loop has not read the whole buffer");
    counts.num_bytes_read += num_chunks * sizeof(Chunk);
    return NULL;
}

Counts get_counts(void) { return counts; }
