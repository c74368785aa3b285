// Inference for spikemesh's spiking language model. spikemesh.h documents the functions.
//
// For each token, with u as the residual stream and LIF as a population of leaky integrate-and-fire neurons:
//
//     u = embedding of the token, repeated to fill the stream
//     each block:
//         a    = LIF(conv(norm(u)))
//         x, g = W_in a
//         h    = LIF([norm(x * silu(g)), norm(recurrence(W_memory a))])
//         u    = u + W_out h
//     logits = copy_head(W_logits LIF(conv(norm(fold(u)))))
//
// Every matrix multiplies events, which are small integers and mostly zero. An event adds one contiguous row of
// weights, and the rows of silent neurons are never read. docs/design/model-file.md has the equations and the file.
//
// The structs come first, then the layers, and then sm_step, which joins them and is a good place to start reading.
// The tokenizer, sampling and loading follow. The layers pass their results to each other in `model->scratch`.
//
// The products use the vector types of GCC and Clang, which work on any processor. The other loops are vectorized at
// -O3. No sum depends on the vector width, so all processors give the same logits, to the bit, unless the compiler
// fuses multiplications and additions (see -ffp-contract).

#include "spikemesh.h"

#include <float.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

// Each of these would compile, and then refuse a good file or compute wrong results.
#if defined(__BYTE_ORDER__) && __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "spikemesh needs a little-endian CPU, because it reads the numbers of a model file in place"
#endif
#if defined(__SIZEOF_INT__) && (__SIZEOF_INT__ < 4 || __SIZEOF_SIZE_T__ < 4)
#error "spikemesh needs a CPU of 32 or 64 bits"
#endif
#if defined(__FINITE_MATH_ONLY__) && __FINITE_MATH_ONLY__
#error "spikemesh must handle NaN, so compile this file without -ffast-math, -Ofast and -ffinite-math-only"
#endif

// Define these as the names of your own functions to take memory from elsewhere, such as a board's external RAM.
#if defined(SM_CALLOC) || defined(SM_FREE)
void *SM_CALLOC(size_t count, size_t size);
void SM_FREE(void *memory);
#else
#define SM_CALLOC calloc
#define SM_FREE free
#endif

// ---------------------------------------------------------------------------------------------------------------------
// The model

enum {
    COPY_WINDOW = 1024,  // how many tokens the copy head looks back
    MASK_BITS = 64,      // how many neurons are searched for events at once
};

typedef enum { FLOAT32, INT8, INT4 } Format;

// The fields of ModelConfig that inference needs. models/spiking/model/config.py describes them.
typedef struct {
    Format format;
    int vocab_size;
    int d_embedding;
    int d_model;
    int d_ff;
    int num_layers;
    int conv_size;
    int num_groups;
    int max_event;
    bool gate;
    bool norm;
    int d_memory;
    int copy_length;
} Config;

// A block-diagonal matrix. Each input has a row of weights, which reach only the outputs of its group. So that the
// groups mix from one matrix to the next, neurons are assigned to the rows in a fixed random order, the *shuffle*.
typedef struct {
    Format format;
    int num_groups;
    int fan_in;   // inputs per group
    int fan_out;  // outputs per group
    int row_bytes;
    const uint8_t *rows;
    const float *scales;  // one per output, or NULL for FLOAT32
} Matrix;

// One row of d_embedding numbers per token.
typedef struct {
    const void *rows;
    const float *scales;  // one per row of 8-bit integers, or NULL for floats
} Embedding;

// In the following structs, constant pointers point into the file, and all others to allocated memory.

// A population of LIF neurons. At each step, a neuron sends an *event*: 0 if it is silent, and otherwise a size from 1
// to max_event.
typedef struct {
    int size;
    const float *thresholds;
    const uint32_t *shuffle;  // the neuron of each row of the next matrix, or NULL if they are in order
    float *leaks;             // the fraction of its potential that a neuron keeps per step
    float *potentials;
    uint8_t *events;
    uint64_t num_events;  // how often any of them has fired in this text
} Neurons;

// LIF(conv(norm(u))), with which a block or the output layer reads the residual stream.
typedef struct {
    float *taps;  // [conv_size, neurons]: the convolution's weights, starting with those of the latest step
    float *past;  // [conv_size, neurons]: a ring of the latest normalized streams
    Neurons neurons;
} Input;

// A block's gated recurrence: a moving average per channel, whose forget gate depends on the token.
typedef struct {
    const float *biases;  // of the gates
    float *averages;
} Memory;

typedef struct {
    Input input;
    Matrix w_in;
    Matrix w_memory;
    Memory memory;
    Neurons hidden;
    Matrix w_out;
} Block;

// Each recent token of the document votes for itself. Its *match length* says how many of the tokens before it equal
// the latest ones, and its *age* is the number of tokens that have been read after it.
typedef struct {
    float *length_weights;  // [copy_length + 1]: a vote is the product of this weight and the next
    float *age_weights;     // [COPY_WINDOW]
    float gain;
    float damping;

    int num_recent;          // how many tokens vote
    int num_generated;       // how many of the latest ones the model has produced
    int longest_repeat;      // the longest match among those
    uint16_t *recent;        // [COPY_WINDOW], by age
    uint8_t *match_lengths;  // [COPY_WINDOW], by age

    float *votes;   // [vocab_size]: the total of each token. It is all zeros between steps.
    int num_voted;  // how many different tokens have got votes at the latest step
    uint16_t *voted;
    float *totals;  // their votes
    float *boosts;  // what has been added to their logits
} CopyHead;

// The neurons of one population that have just fired, in the order of the next matrix's rows.
typedef struct {
    int count;
    int *rows;
    int16_t *sizes;
} Events;

// Which bytes may come next in valid UTF-8 (RFC 3629, section 4). Four lead bytes restrict the byte after them.
typedef enum { COMPLETE, LACKS_1, LACKS_2, LACKS_3, AFTER_E0, AFTER_ED, AFTER_F0, AFTER_F4, INVALID } Utf8State;

// A token that sm_sample may choose.
typedef struct {
    float logit;
    int token;
} Candidate;

// Vectors that live for part of a step.
typedef struct {
    float *stream;      // the residual stream, u
    float *currents;    // the input of the population that fires next
    float *outputs;     // the product of W_memory or W_out
    uint8_t *shuffled;  // the events of a population in the order of the rows, and then MASK_BITS zeros
    Events events;      // those that are not 0
    Candidate *candidates;
} Scratch;

// The header of an allocation. They form a list for sm_reset and sm_close. The union aligns what follows it.
typedef union Allocation {
    struct {
        union Allocation *next;
        size_t num_state_bytes;  // how much of it sm_reset clears
    };
    max_align_t alignment;
} Allocation;

struct sm_model {
    Config config;
    sm_tokenizer tokenizer;
    uint8_t *valid_states;  // Bit s of a token's entry says whether it may be sampled in the Utf8State s.
    Embedding embedding;
    Block *blocks;
    Input last_input;
    Matrix w_logits;
    CopyHead copy_head;

    Utf8State utf8_state;
    Scratch scratch;
    float *logits;
    sm_statistics statistics;
    Allocation *allocations;
};

// ---------------------------------------------------------------------------------------------------------------------
// Arithmetic

static int min_int(int a, int b) { return a < b ? a : b; }

static int max_int(int a, int b) { return a > b ? a : b; }

// A NaN gives `low`, so the result can always be converted to an integer.
static inline float clamp(float x, float low, float high) {
    x = x > low ? x : low;
    return x < high ? x : high;
}

// Unlike expf, this can be vectorized, and is the same in every C library. It saturates instead of overflowing.
// It computes 2^n * 2^r for an integer n and |r| <= 1/2. The minimax polynomial for 2^r is off by at most 1e-7.
static inline float exponential(float x) {
    float exponent = clamp(x * 1.44269504f, -126.0f, 126.0f);
    int32_t biased_n = (int32_t)(exponent + 127.5f);  // the nearest integer, plus the bias of a float's exponent
    float r = exponent - (float)(biased_n - 127);
    // Pairs of terms do not wait for each other, unlike the steps of Horner's rule.
    float low = 1.0f + 0.693146978f * r;
    float middle = 0.240222421f + 0.0555073374f * r;
    float high = 0.00967151266f + 0.00132647269f * r;
    float square = r * r;
    float series = low + square * (middle + square * high);
    int32_t bits = biased_n << 23;  // These are the bits of the float 2^n.
    float power;
    memcpy(&power, &bits, sizeof power);
    return series * power;
}

// Returns the natural logarithm of a finite x >= 1. It replaces logf for the same reasons. It splits x into 2^n * m for
// an m near 1, and sums the series log(m) = 2 * (z + z^3 / 3 + ...) for z = (m - 1) / (m + 1).
static inline float logarithm(float x) {
    uint32_t bits;
    memcpy(&bits, &x, sizeof bits);
    uint32_t n = (bits - 0x3F3504F3u) >> 23;  // These are the bits of sqrt(1/2), the smallest m.
    bits -= n << 23;
    float m;
    memcpy(&m, &bits, sizeof m);
    float z = (m - 1.0f) / (m + 1.0f);
    float square = z * z;
    float series = z * (2.0f + square * (2.0f / 3 + square * (2.0f / 5 + square * (2.0f / 7))));
    return (float)(int32_t)n * 0.693147181f + series;
}

static inline float sigmoid(float x) { return 1.0f / (1.0f + exponential(-x)); }

// Scales x to a root mean square of 1, if the model has norms.
static void normalize(const Config *config, float *x, int size) {
    if (!config->norm) return;
    // A compiler may not reorder a sum of floats, so we give it independent sums to vectorize.
    enum { NUM_SUMS = 32 };
    float sums[NUM_SUMS] = {0};
    int i = 0;
    for (; i + NUM_SUMS <= size; i += NUM_SUMS) {
        for (int k = 0; k < NUM_SUMS; k++) sums[k] += x[i + k] * x[i + k];
    }
    float total = 0;
    for (; i < size; i++) total += x[i] * x[i];
    for (int k = 0; k < NUM_SUMS; k++) total += sums[k];

    float scale = 1.0f / sqrtf(total / (float)size + 1e-6f);
    for (i = 0; i < size; i++) x[i] *= scale;
}

// ---------------------------------------------------------------------------------------------------------------------
// Neurons

// An event of size n has the value n * unit.
static float get_unit(const Config *config) { return sqrtf(2.0f / (float)(config->max_event + 1)); }

// Advances the neurons by a step. Those that reach their threshold fire, and are reset to zero. An event is
// larger by one for each unit above the threshold. The arrays are parameters so that they can be `restrict`.
static void integrate(const Config *config, const Neurons *neurons, const float *restrict currents,
                      float *restrict potentials, uint8_t *restrict events) {
    const float *leaks = neurons->leaks;
    const float *thresholds = neurons->thresholds;
    int size = neurons->size;
    float inverse_unit = 1.0f / get_unit(config);
    float max_units_above = (float)(config->max_event - 1);
    for (int i = 0; i < size; i++) {
        float potential = leaks[i] * potentials[i] + currents[i];
        float units_above = clamp((potential - thresholds[i]) * inverse_unit, 0.0f, max_units_above);
        int fires = potential >= thresholds[i];
        events[i] = (uint8_t)(fires * (1 + (int)units_above));
        potentials[i] = fires ? 0.0f : potential;
    }
}

// Returns a mask in which bit i says whether events[i] is not 0.
static uint64_t find_nonzero(const uint8_t *events) {
    uint64_t mask = 0;
    for (int i = 0; i < MASK_BITS; i += 8) {
        uint64_t bytes;
        memcpy(&bytes, events + i, sizeof bytes);
        // Events are at most 127, so adding 127 sets a byte's top bit unless it is 0, and never carries into the next.
        uint64_t top_bits = (bytes + 0x7F7F7F7F7F7F7F7Fu) & 0x8080808080808080u;
        // The multiplication moves these eight bits next to each other, into the highest byte.
        mask |= (top_bits * 0x0002040810204081u >> 56) << i;
    }
    return mask;
}

// Drives the neurons with scratch.currents, and lists those that fire in scratch.events.
static void fire(sm_model *model, Neurons *neurons) {
    integrate(&model->config, neurons, model->scratch.currents, neurons->potentials, neurons->events);

    const uint32_t *shuffle = neurons->shuffle;
    const uint8_t *events = neurons->events;
    uint8_t *shuffled = model->scratch.shuffled;
    int size = neurons->size;
    for (int row = 0; row < size; row++) shuffled[row] = events[shuffle ? (int)shuffle[row] : row];
    memset(shuffled + size, 0, MASK_BITS);

    // A processor could not predict a branch on each neuron, so we visit the set bits of a mask instead.
    Events list = model->scratch.events;  // A copy can stay in registers.
    list.count = 0;
    for (int first = 0; first < size; first += MASK_BITS) {
        for (uint64_t mask = find_nonzero(shuffled + first); mask != 0; mask &= mask - 1) {
            int row = first + __builtin_ctzll(mask);
            list.rows[list.count] = row;
            list.sizes[list.count] = shuffled[row];
            list.count++;
        }
    }
    model->scratch.events = list;
    neurons->num_events += (uint64_t)list.count;
}

// Lists the events of LIF(conv(norm(scratch.stream))) in scratch.events.
static void read_stream(sm_model *model, Input *input) {
    int width = input->neurons.size;
    int num_taps = model->config.conv_size;
    int newest = (int)(model->statistics.num_steps % (uint64_t)num_taps);
    float *normalized = input->past + newest * width;
    memcpy(normalized, model->scratch.stream, (size_t)width * sizeof(float));
    normalize(&model->config, normalized, width);

    float *currents = model->scratch.currents;
    memset(currents, 0, (size_t)width * sizeof(float));
    for (int age = 0; age < num_taps; age++) {
        const float *taps = input->taps + age * width;
        const float *past = input->past + (newest - age + num_taps) % num_taps * width;
        for (int i = 0; i < width; i++) currents[i] += taps[i] * past[i];
    }
    fire(model, &input->neurons);
}

// ---------------------------------------------------------------------------------------------------------------------
// Matrices
//
// A product is the sum of the rows of the events, each times its size. `multiply`, at the end of this section, cuts the
// events into *batches* of a few rows, and a batch into *strips* of a few columns, whose sums fit in registers. The
// rows are scattered over the matrix, so the processor cannot guess them. Summing one batch prefetches the next.

#if defined(__AVX512BW__)
#define VECTOR_BYTES 64
#elif defined(__AVX2__)
#define VECTOR_BYTES 32
#else
#define VECTOR_BYTES 16
#endif
typedef float Floats __attribute__((vector_size(VECTOR_BYTES)));
typedef int16_t Shorts __attribute__((vector_size(VECTOR_BYTES)));
typedef uint16_t UnsignedShorts __attribute__((vector_size(VECTOR_BYTES)));

enum {
    STRIP_BYTES = 64,
    STRIP_VECTORS = STRIP_BYTES / VECTOR_BYTES,
    MAX_BATCH_ROWS = 12,    // Reading more rows side by side is slower.
    MAX_BATCH_TOTAL = 255,  // If a batch's events add up to no more, its sums of 8-bit weights fit 16 bits.
};

// Consecutive events of one group, whose rows are summed together.
typedef struct {
    int count;
    const int16_t *sizes;
    const uint8_t *rows[MAX_BATCH_ROWS];
    const uint8_t *later_rows[MAX_BATCH_ROWS];  // what to prefetch while reading each of these rows
} Batch;

// Fills a batch with as many of the events from `first` on as fit. Their rows must be below `end_row`.
static void take_batch(const Matrix *matrix, const Events *events, int first, int end_row, Batch *batch) {
    int max_count = min_int(MAX_BATCH_ROWS, events->count - first);
    int total_size = 0;
    int count = 0;
    for (; count < max_count; count++) {
        int event = first + count;
        total_size += events->sizes[event];
        if (events->rows[event] >= end_row || total_size > MAX_BATCH_TOTAL) break;
        int later_event = min_int(event + MAX_BATCH_ROWS, events->count - 1);
        batch->rows[count] = matrix->rows + (size_t)events->rows[event] * (size_t)matrix->row_bytes;
        batch->later_rows[count] = matrix->rows + (size_t)events->rows[later_event] * (size_t)matrix->row_bytes;
        __builtin_prefetch(batch->later_rows[count], 0, 2);
    }
    batch->count = count;
    batch->sizes = events->sizes + first;
}

// Adds the bytes from `start` to `end` of a batch's rows to the outputs of its group. It always reads the STRIP_BYTES
// before `end`, even if they begin before the row, and does not use the surplus sums.
static void add_float_strip(const Batch *batch, int start, int end, float *outputs) {
    int first = end - STRIP_BYTES;
    Floats sums[STRIP_VECTORS] = {0};
    for (int k = 0; k < batch->count; k++) {
        __builtin_prefetch(batch->later_rows[k] + end - 1, 0, 2);
        for (int v = 0; v < STRIP_VECTORS; v++) {
            Floats weights;
            memcpy(&weights, batch->rows[k] + first + v * VECTOR_BYTES, sizeof weights);
            sums[v] += (float)batch->sizes[k] * weights;
        }
    }
    float strip[STRIP_BYTES / 4];
    memcpy(strip, sums, sizeof strip);
    for (int i = start / 4; i < end / 4; i++) outputs[i] += strip[i - first / 4];
}

// The same for integer weights of `width` bits, which start at bit `offset` of each byte.
//
// It reads the bytes in pairs, as 16-bit numbers. Shifting such a number left and then right extracts a weight with its
// sign, and unlike widening, that is fast in every instruction set.
__attribute__((always_inline)) static inline void add_integer_strip(const Batch *batch, int start, int end, int offset,
                                                                    int width, float *outputs) {
    int first = end - STRIP_BYTES;
    Shorts even_sums[STRIP_VECTORS] = {0};
    Shorts odd_sums[STRIP_VECTORS] = {0};
    for (int k = 0; k < batch->count; k++) {
        if (offset == 0) __builtin_prefetch(batch->later_rows[k] + end - 1, 0, 2);
        for (int v = 0; v < STRIP_VECTORS; v++) {
            UnsignedShorts pairs;
            memcpy(&pairs, batch->rows[k] + first + v * VECTOR_BYTES, sizeof pairs);
            Shorts even = (Shorts)(pairs << (16 - width - offset)) >> (16 - width);
            Shorts odd = (Shorts)(pairs << (8 - width - offset)) >> (16 - width);
            even_sums[v] += batch->sizes[k] * even;
            odd_sums[v] += batch->sizes[k] * odd;
        }
    }
    // Put the sums of the even and the odd bytes back in order.
    int16_t even[STRIP_BYTES / 2];
    int16_t odd[STRIP_BYTES / 2];
    int16_t strip[STRIP_BYTES];
    memcpy(even, even_sums, sizeof even);
    memcpy(odd, odd_sums, sizeof odd);
    for (int i = 0; i < STRIP_BYTES / 2; i++) {
        strip[2 * i] = even[i];
        strip[2 * i + 1] = odd[i];
    }
    for (int i = start; i < end; i++) outputs[i] += (float)strip[i - first];
}

// Adds each row of a batch, times its event, to the outputs of its group.
static void add_batch(const Matrix *matrix, const Batch *batch, float *outputs) {
    int row_bytes = matrix->row_bytes;
    for (int start = 0; start < row_bytes; start += STRIP_BYTES) {
        int end = min_int(start + STRIP_BYTES, row_bytes);
        if (matrix->format == FLOAT32) {
            add_float_strip(batch, start, end, outputs);
        } else if (matrix->format == INT8) {
            add_integer_strip(batch, start, end, 0, 8, outputs);
        } else {
            // The low 4 bits of the bytes hold the first half of the row, and the high 4 bits the rest. If the row's
            // length is odd, the last byte's high bits are unused.
            int end_high = min_int(end, matrix->fan_out - row_bytes);
            add_integer_strip(batch, start, end, 0, 4, outputs);
            add_integer_strip(batch, start, end_high, 4, 4, outputs + row_bytes);
        }
    }
}

// Writes the product of a matrix and scratch.events to y.
static void multiply(sm_model *model, const Matrix *matrix, float *y) {
    const Events *events = &model->scratch.events;
    int num_outputs = matrix->num_groups * matrix->fan_out;
    memset(y, 0, (size_t)num_outputs * sizeof(float));
    Batch batch;
    for (int first = 0; first < events->count; first += batch.count) {
        int group = events->rows[first] / matrix->fan_in;
        take_batch(matrix, events, first, (group + 1) * matrix->fan_in, &batch);
        add_batch(matrix, &batch, y + group * matrix->fan_out);
    }

    float unit = get_unit(&model->config);
    const float *scales = matrix->scales;
    for (int i = 0; i < num_outputs; i++) y[i] = (scales ? y[i] * scales[i] : y[i]) * unit;
    model->statistics.num_synaptic_operations += (uint64_t)events->count * (uint64_t)matrix->fan_out;
    model->statistics.num_weight_bytes += (uint64_t)events->count * (uint64_t)matrix->row_bytes;
}

// ---------------------------------------------------------------------------------------------------------------------
// The embedding and the output layer may be narrower than the residual stream.

// Starts the residual stream with copies of a token's embedding.
static void embed(sm_model *model, int token) {
    const Embedding *embedding = &model->embedding;
    float *restrict stream = model->scratch.stream;
    int width = model->config.d_embedding;
    size_t start = (size_t)token * (size_t)width;
    if (embedding->scales) {
        const int8_t *values = (const int8_t *)embedding->rows + start;
        float scale = embedding->scales[token];
        for (int i = 0; i < width; i++) stream[i] = scale * (float)values[i];
    } else {
        memcpy(stream, (const float *)embedding->rows + start, (size_t)width * sizeof(float));
    }
    for (int first = width; first < model->config.d_model; first += width) {
        memcpy(stream + first, stream, (size_t)width * sizeof(float));
    }
}

// Adds all later parts of the residual stream to its first d_embedding channels, which the output layer reads.
static void fold(sm_model *model) {
    float *stream = model->scratch.stream;
    int width = model->config.d_embedding;
    for (int first = width; first < model->config.d_model; first += width) {
        for (int i = 0; i < width; i++) stream[i] += stream[first + i];
    }
}

// ---------------------------------------------------------------------------------------------------------------------
// The copy head raises the logits of the document's recent tokens. layers/copy_head.py has the equations.

#define MAX_COPY_EXPONENT 30.0f  // Limiting both exponentials to this keeps their product finite.
#define MIN_VOTE 1e-20f          // No vote is smaller, so a total of 0 means that a token has not been listed yet.

// A model that copies from its own output soon loops. So a match counts as only one token long, which still repeats a
// name, unless it is longer than all matches in that output. A passage of the prompt is then not copied twice either,
// because its first copy matches just as well as the original.
static float get_vote(const CopyHead *head, int age) {
    int length = head->match_lengths[age];
    if (length <= head->longest_repeat) length = min_int(length, 1);
    return head->length_weights[length] * head->age_weights[age] + MIN_VOTE;
}

static void remember_token(CopyHead *head, uint16_t token, int max_length) {
    if (token == SM_END_OF_TEXT) {
        head->num_recent = 0;
        return;
    }
    // A match grows by one if it voted for the new token, and otherwise ends. The token after it then votes, which by
    // now has the same age, so the match keeps its place in the array.
    uint16_t *restrict recent = head->recent;
    uint8_t *restrict lengths = head->match_lengths;
    int num_recent = head->num_recent;
    uint8_t longest_to_extend = (uint8_t)(max_length - 1);
    for (int age = 0; age < num_recent; age++) {
        uint8_t kept = lengths[age] < longest_to_extend ? lengths[age] : longest_to_extend;
        lengths[age] = recent[age] == token ? (uint8_t)(kept + 1) : 0;
    }
    if (num_recent < COPY_WINDOW) {
        lengths[num_recent] = 0;  // Nothing precedes the document's first token.
        head->num_recent++;
    }
    memmove(recent + 1, recent, (size_t)(head->num_recent - 1) * sizeof *recent);
    recent[0] = token;
}

static void find_longest_repeat(CopyHead *head, bool is_generated) {
    head->num_generated = is_generated ? min_int(head->num_generated + 1, head->num_recent) : 0;
    int longest = 0;
    for (int age = 0; age < head->num_generated; age++) longest = max_int(longest, head->match_lengths[age]);
    head->longest_repeat = longest;
}

static void raise_logits(CopyHead *head, float *logits) {
    // Add up the votes, and list each token when it gets its first one. A branch for that could not be predicted.
    int num_voted = 0;
    for (int age = 0; age < head->num_recent; age++) {
        uint16_t token = head->recent[age];
        head->voted[num_voted] = token;
        num_voted += head->votes[token] == 0;
        head->votes[token] += get_vote(head, age);
    }
    head->num_voted = num_voted;

    // The listed tokens are gathered, so that the expensive loop can be vectorized.
    float *restrict totals = head->totals;
    float *restrict boosts = head->boosts;
    for (int i = 0; i < num_voted; i++) {
        totals[i] = head->votes[head->voted[i]];
        boosts[i] = logits[head->voted[i]];
        head->votes[head->voted[i]] = 0;
    }
    float gain = head->gain;
    float damping = head->damping;
    for (int i = 0; i < num_voted; i++) {
        float exponent = clamp(-damping * boosts[i], -MAX_COPY_EXPONENT, MAX_COPY_EXPONENT);
        boosts[i] = gain * logarithm(1.0f + totals[i] * exponential(exponent));
    }
    for (int i = 0; i < num_voted; i++) logits[head->voted[i]] += boosts[i];
}

// ---------------------------------------------------------------------------------------------------------------------
// A step

// Multiplies x by silu(gates), and overwrites the gates. Two short loops overlap better in a processor than a long one.
static void apply_gate(float *restrict x, float *restrict gates, int size) {
    for (int i = 0; i < size; i++) {
        x[i] *= gates[i];
        gates[i] = exponential(-gates[i]);
    }
    for (int i = 0; i < size; i++) x[i] /= 1.0f + gates[i];
}

// Moves each average toward its new value, by as much as its gate forgets. `inputs` has all values, and then all gates.
static void step_memory(Memory *memory, const float *restrict inputs, int size) {
    const float *gates = inputs + size;
    float *restrict averages = memory->averages;
    for (int i = 0; i < size; i++) {
        float keep = sigmoid(gates[i] + memory->biases[i]);
        float average = keep * averages[i] + (1.0f - keep) * inputs[i];
        // Without events, an average would decay to a subnormal number and stay there, which is slow on many
        // processors. Above this limit, even its square in the norm is a normal number.
        averages[i] = fabsf(average) < 1e-18f ? 0.0f : average;
    }
}

// Adds a block's output to the residual stream.
static void step_block(sm_model *model, Block *block) {
    const Config *config = &model->config;
    float *currents = model->scratch.currents;
    float *outputs = model->scratch.outputs;
    read_stream(model, &block->input);

    multiply(model, &block->w_in, currents);
    if (config->gate) apply_gate(currents, currents + config->d_ff, config->d_ff);
    normalize(config, currents, config->d_ff);
    if (config->d_memory > 0) {
        float *recalled = currents + config->d_ff;  // The gates were here, but are no longer needed.
        multiply(model, &block->w_memory, outputs);
        step_memory(&block->memory, outputs, config->d_memory);
        memcpy(recalled, block->memory.averages, (size_t)config->d_memory * sizeof(float));
        normalize(config, recalled, config->d_memory);
    }
    fire(model, &block->hidden);

    multiply(model, &block->w_out, outputs);
    float *stream = model->scratch.stream;
    int width = config->d_model;
    for (int i = 0; i < width; i++) stream[i] += outputs[i];
}

// Returns the state after one more byte.
static Utf8State read_utf8(Utf8State state, int byte) {
    if (state == COMPLETE) {
        if (byte < 0x80) return COMPLETE;
        if (byte < 0xC2 || byte > 0xF4) return INVALID;
        switch (byte) {
            case 0xE0: return AFTER_E0;
            case 0xED: return AFTER_ED;
            case 0xF0: return AFTER_F0;
            case 0xF4: return AFTER_F4;
            default: return byte < 0xE0 ? LACKS_1 : byte < 0xF0 ? LACKS_2 : LACKS_3;
        }
    }
    if (byte < 0x80 || byte > 0xBF) return INVALID;
    switch (state) {
        case LACKS_1: return COMPLETE;
        case LACKS_2: return LACKS_1;
        case LACKS_3: return LACKS_2;
        case AFTER_E0: return byte >= 0xA0 ? LACKS_1 : INVALID;
        case AFTER_ED: return byte <= 0x9F ? LACKS_1 : INVALID;
        case AFTER_F0: return byte >= 0x90 ? LACKS_2 : INVALID;
        case AFTER_F4: return byte <= 0x8F ? LACKS_2 : INVALID;
        default: return INVALID;
    }
}

// Follows the UTF-8 of the text, for sampling. A prompt need not be valid, so a wrong byte starts a new character.
static void track_utf8(sm_model *model, int token) {
    uint8_t bytes[SM_MAX_TOKEN_BYTES];
    int size = sm_decode(&model->tokenizer, token, bytes);
    Utf8State state = size == 0 ? COMPLETE : model->utf8_state;
    for (int i = 0; i < size; i++) {
        state = read_utf8(state, bytes[i]);
        if (state == INVALID) state = read_utf8(COMPLETE, bytes[i]);
        if (state == INVALID) state = COMPLETE;
    }
    model->utf8_state = state;
}

static bool is_token(const sm_model *model, int token) { return token >= 0 && token < model->config.vocab_size; }

SM_API const float *sm_step(sm_model *model, int token, bool is_generated) {
    if (!is_token(model, token)) return NULL;
    track_utf8(model, token);
    embed(model, token);
    for (int i = 0; i < model->config.num_layers; i++) step_block(model, &model->blocks[i]);
    fold(model);
    read_stream(model, &model->last_input);
    multiply(model, &model->w_logits, model->logits);
    if (model->config.copy_length > 0) {
        remember_token(&model->copy_head, (uint16_t)token, model->config.copy_length);
        find_longest_repeat(&model->copy_head, is_generated);
        raise_logits(&model->copy_head, model->logits);
    }
    model->statistics.num_steps++;
    return model->logits;
}

// ---------------------------------------------------------------------------------------------------------------------
// The tokenizer: byte-level byte-pair encoding. docs/design/model-file.md specifies it.

enum {
    FIRST_MERGED_TOKEN = SM_END_OF_TEXT + 1,
    NO_TOKEN = 1 << 16,  // larger than any token
    MAX_WORD_CHARACTERS = 32,
};

typedef enum { SPACE, DIGIT, LETTER, SYMBOL } ByteClass;

static ByteClass classify(int byte) {
    if (byte <= ' ' || byte == 0x7F) return SPACE;
    if (byte >= '0' && byte <= '9') return DIGIT;
    bool is_ascii_letter = (byte >= 'A' && byte <= 'Z') || (byte >= 'a' && byte <= 'z');
    return is_ascii_letter || byte >= 0x80 ? LETTER : SYMBOL;
}

// A word is a run of characters of one class. A blank may precede it, and so may a symbol if it consists of letters.
SM_API int sm_measure_word(const uint8_t *text, size_t size) {
    if (size < 2) return (int)size;
    ByteClass second = classify(text[1]);
    bool has_prefix = text[0] == ' ' ? second != SPACE : classify(text[0]) == SYMBOL && second == LETTER;
    int max_end = size < SM_MAX_WORD_BYTES ? (int)size : SM_MAX_WORD_BYTES;
    int end = has_prefix;
    ByteClass word_class = classify(text[end]);
    for (int num_characters = 0; end < max_end && classify(text[end]) == word_class; end++) {
        num_characters += (text[end] & 0xC0) != 0x80;  // Such a byte only continues a UTF-8 character.
        if (num_characters > MAX_WORD_CHARACTERS) break;
    }
    return end;
}

// Returns the token that joins two tokens, or NO_TOKEN, by a binary search.
static int find_merge(const sm_tokenizer *tokenizer, uint32_t left, uint32_t right) {
    if (tokenizer->num_merges == 0) return NO_TOKEN;
    uint32_t pair = left << 16 | right;
    const uint32_t *order = tokenizer->order;
    for (int count = tokenizer->num_merges; count > 1; count -= count / 2) {
        if (tokenizer->merges[order[count / 2]] <= pair) order += count / 2;
    }
    return tokenizer->merges[*order] == pair ? FIRST_MERGED_TOKEN + (int)*order : NO_TOKEN;
}

// Starts from single bytes, and applies the earliest merge that fits until none does. Returns the number of tokens.
static int encode_word(const sm_tokenizer *tokenizer, const uint8_t *word, int size, uint16_t *tokens) {
    int merged[SM_MAX_WORD_BYTES];  // what each token and the next one would become
    for (int i = 0; i < size; i++) {
        tokens[i] = word[i];
        merged[i] = i + 1 < size ? find_merge(tokenizer, word[i], word[i + 1]) : NO_TOKEN;
    }
    int count = size;
    while (count > 1) {
        int best = 0;
        for (int i = 1; i < count; i++) best = merged[i] < merged[best] ? i : best;
        if (merged[best] == NO_TOKEN) break;
        tokens[best] = (uint16_t)merged[best];
        count--;
        for (int i = best + 1; i < count; i++) {
            tokens[i] = tokens[i + 1];
            merged[i] = merged[i + 1];
        }
        if (best > 0) merged[best - 1] = find_merge(tokenizer, tokens[best - 1], tokens[best]);
        merged[best] = best + 1 < count ? find_merge(tokenizer, tokens[best], tokens[best + 1]) : NO_TOKEN;
    }
    return count;
}

SM_API size_t sm_encode(const sm_tokenizer *tokenizer, const uint8_t *text, size_t size, uint16_t *tokens) {
    size_t num_tokens = 0;
    size_t start = 0;
    while (start < size) {
        int word_size = sm_measure_word(text + start, size - start);
        num_tokens += (size_t)encode_word(tokenizer, text + start, word_size, tokens + num_tokens);
        start += (size_t)word_size;
    }
    return num_tokens;
}

// Each call of the recursion gives at least one byte, so it is at most SM_MAX_TOKEN_BYTES calls deep.
SM_API int sm_decode(const sm_tokenizer *tokenizer, int token, uint8_t *bytes) {
    if (token < 0 || token == SM_END_OF_TEXT || token >= FIRST_MERGED_TOKEN + tokenizer->num_merges) return 0;
    if (token < SM_END_OF_TEXT) {
        bytes[0] = (uint8_t)token;
        return 1;
    }
    uint32_t pair = tokenizer->merges[token - FIRST_MERGED_TOKEN];
    int left_size = sm_decode(tokenizer, (int)(pair >> 16), bytes);
    return left_size + sm_decode(tokenizer, (int)(pair & 0xFFFF), bytes + left_size);
}

SM_API const sm_tokenizer *sm_get_tokenizer(const sm_model *model) { return &model->tokenizer; }

// ---------------------------------------------------------------------------------------------------------------------
// Scoring and sampling

SM_API float sm_loss(const sm_model *model, int token) {
    if (!is_token(model, token)) return INFINITY;
    const float *logits = model->logits;
    int size = model->config.vocab_size;
    float highest = logits[0];
    for (int i = 1; i < size; i++) highest = logits[i] > highest ? logits[i] : highest;
    // `exponential` would hide a NaN, and a damaged model must not get a good loss.
    int has_nan = 0;
    for (int i = 0; i < size; i++) has_nan |= logits[i] != logits[i];
    if (has_nan) return NAN;

    enum { NUM_SUMS = 32 };  // See `normalize`.
    float sums[NUM_SUMS] = {0};
    int i = 0;
    for (; i + NUM_SUMS <= size; i += NUM_SUMS) {
        for (int k = 0; k < NUM_SUMS; k++) sums[k] += exponential(logits[i + k] - highest);
    }
    float total = 0;
    for (; i < size; i++) total += exponential(logits[i] - highest);
    for (int k = 0; k < NUM_SUMS; k++) total += sums[k];
    // Subtract first. Added to a huge logit, the logarithm would be rounded away, and the loss would be 0.
    return logarithm(total) + (highest - logits[token]);
}

// Returns whether a token may be sampled next, if it must begin with `prefix`.
static bool is_candidate(const sm_model *model, int token, const uint8_t *prefix, size_t prefix_size) {
    bool is_valid = model->valid_states[token] >> model->utf8_state & 1;
    if (prefix_size == 0) return is_valid;
    uint8_t bytes[SM_MAX_TOKEN_BYTES];
    size_t size = (size_t)sm_decode(&model->tokenizer, token, bytes);
    bool has_prefix = size >= prefix_size && memcmp(bytes, prefix, prefix_size) == 0;
    return has_prefix && (is_valid || size == prefix_size);  // A prompt need not be valid UTF-8.
}

// Lists the tokens that may be sampled next in scratch.candidates, and returns their number.
static int list_candidates(sm_model *model, const uint8_t *prefix, size_t prefix_size) {
    int count = 0;
    for (int token = 0; token < model->config.vocab_size; token++) {
        if (!is_candidate(model, token, prefix, prefix_size)) continue;
        float logit = clamp(model->logits[token], -FLT_MAX, FLT_MAX);
        model->scratch.candidates[count++] = (Candidate){.logit = logit, .token = token};
    }
    return count;
}

// Returns the likeliest of at least one candidate. In a tie, the first wins.
static Candidate find_best(const Candidate *candidates, int count) {
    Candidate best = candidates[0];
    for (int i = 1; i < count; i++) {
        if (candidates[i].logit > best.logit) best = candidates[i];
    }
    return best;
}

// Returns a candidate's probability, as a multiple of that of the best one.
static float weigh(Candidate candidate, Candidate best, float temperature) {
    return exponential((candidate.logit - best.logit) / temperature);
}

static float sum_weights(const Candidate *candidates, int count, Candidate best, float temperature) {
    float total = 0;
    for (int i = 0; i < count; i++) total += weigh(candidates[i], best, temperature);
    return total;
}

// Returns how many of the first candidates it takes for their weights to reach `target`. It is from 1 to `count`.
static int count_until(const Candidate *candidates, int count, Candidate best, float temperature, float target) {
    float total = 0;
    for (int i = 0; i < count - 1; i++) {
        total += weigh(candidates[i], best, temperature);
        if (total >= target) return i + 1;
    }
    return count;
}

// Returns a number in (0, 1], with SplitMix64 (Steele, Lea & Flood 2014). A 0 could pick a very unlikely token.
static float draw_uniform(uint64_t *state) {
    *state += 0x9E3779B97F4A7C15u;
    uint64_t bits = *state;
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9u;
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EBu;
    bits ^= bits >> 31;
    return (float)((bits >> 40) + 1) / (1 << 24);
}

// Sorts candidates by falling logit, and in a tie by rising token. Unlike qsort, a Shell sort never allocates memory.
static void sort_by_logit(Candidate *candidates, int count) {
    for (int gap = count / 3 + 1;; gap = gap / 3 + 1) {
        for (int i = gap; i < count; i++) {
            Candidate moved = candidates[i];
            int place = i;
            for (; place >= gap; place -= gap) {
                Candidate other = candidates[place - gap];
                if (other.logit == moved.logit ? other.token < moved.token : other.logit > moved.logit) break;
                candidates[place] = other;
            }
            candidates[place] = moved;
        }
        if (gap == 1) return;
    }
}

SM_API int sm_sample(sm_model *model, sm_sampler *sampler) {
    Candidate *candidates = model->scratch.candidates;
    int count = list_candidates(model, sampler->prefix, sampler->prefix_size);
    sampler->prefix_size = 0;
    if (count == 0) return SM_END_OF_TEXT;
    Candidate best = find_best(candidates, count);
    float temperature = sampler->temperature;
    if (!(temperature > 0)) return best.token;

    bool has_top_p = sampler->top_p > 0 && sampler->top_p < 1;
    if (sampler->top_k > 0 || has_top_p) sort_by_logit(candidates, count);
    if (sampler->top_k > 0) count = min_int(count, sampler->top_k);
    if (has_top_p) {
        float nucleus_weight = sampler->top_p * sum_weights(candidates, count, best, temperature);
        count = count_until(candidates, count, best, temperature, nucleus_weight);
    }
    float target = draw_uniform(&sampler->random_state) * sum_weights(candidates, count, best, temperature);
    return candidates[count_until(candidates, count, best, temperature, target) - 1].token;
}

// ---------------------------------------------------------------------------------------------------------------------
// Prompts that end within a token

enum { SPLIT_CONTEXT_BYTES = 64 };  // Only this many of a prompt's last bytes decide where it is split.

// Returns a mask in which bit n - 1 says whether any token begins with the last n bytes of a text.
static uint32_t find_endings(const sm_tokenizer *tokenizer, const uint8_t *text, size_t size) {
    uint32_t endings = 0;
    for (int token = 0; token < FIRST_MERGED_TOKEN + tokenizer->num_merges; token++) {
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        size_t token_size = (size_t)sm_decode(tokenizer, token, bytes);
        for (size_t n = 1; n <= token_size && n <= size; n++) {
            if (memcmp(bytes, text + size - n, n) == 0) endings |= (uint32_t)1 << (n - 1);
        }
    }
    return endings;
}

// Returns the loss of a new text that has the tokens of text[:split], and then any token that begins with the rest.
static float score_split(sm_model *model, const uint8_t *text, size_t split, size_t size) {
    uint16_t tokens[SPLIT_CONTEXT_BYTES];
    size_t num_tokens = sm_encode(&model->tokenizer, text, split, tokens);
    sm_reset(model);
    sm_step(model, SM_END_OF_TEXT, false);
    float loss = 0;
    for (size_t i = 0; i < num_tokens; i++) {
        loss += sm_loss(model, tokens[i]);
        sm_step(model, tokens[i], false);
    }
    const Candidate *candidates = model->scratch.candidates;
    int count = list_candidates(model, text + split, size - split);
    if (count == 0) return INFINITY;
    Candidate best = find_best(candidates, count);
    return loss + sm_loss(model, best.token) - logarithm(sum_weights(candidates, count, best, 1.0f));
}

// Returns the split with the lowest loss, for a prompt of at least one byte.
static size_t find_best_split(sm_model *model, const uint8_t *prompt, size_t size) {
    uint32_t endings = find_endings(&model->tokenizer, prompt, size);
    size_t best_split = size - 1;         // Every byte is a token, so this split is always possible.
    if (endings == 1) return best_split;  // There is no other, so the model need not be asked.

    size_t start = size > SPLIT_CONTEXT_BYTES ? size - SPLIT_CONTEXT_BYTES : 0;
    float best_loss = INFINITY;
    for (size_t num_held = 1; num_held <= SM_MAX_TOKEN_BYTES; num_held++) {
        if (!(endings >> (num_held - 1) & 1)) continue;
        size_t split = size - num_held;
        float loss = score_split(model, prompt + start, split - start, size - start);
        if (loss < best_loss) {
            best_loss = loss;
            best_split = split;
        }
    }
    return best_split;
}

SM_API size_t sm_split_prompt(sm_model *model, const uint8_t *prompt, size_t size) {
    bool may_end_within_token = size > 0 && model->tokenizer.num_merges > 0;
    size_t split = may_end_within_token ? find_best_split(model, prompt, size) : size;
    sm_reset(model);
    return split;
}

// ---------------------------------------------------------------------------------------------------------------------
// Loading
//
// A model file is a safetensors file: the length of a JSON header, that header, and the tensors. We skip the JSON. The
// first tensor is an index with the config, the tokenizer, the shuffles and the offsets of all other tensors, in the
// order in which the functions below take them. models/spiking/model/runtime_index.py writes it.

enum { INDEX_MAGIC = 0x6B697073, INDEX_VERSION = 3 };  // The magic number reads "spik".

// After the first error, the loader returns only NULL and zeros. So it is enough to check before using a pointer.
typedef struct {
    sm_model *model;
    const uint8_t *tensors;
    uint64_t size;       // of all tensors, in bytes
    uint64_t num_taken;  // how many of these bytes have been located
    uint64_t position;   // of the next entry of the index
    const char *error;
} Loader;

static void require(Loader *loader, bool condition, const char *error) {
    if (!condition && !loader->error) loader->error = error;
}

// Returns zeroed memory, which sm_close frees.
static void *allocate(Loader *loader, int count, size_t element_size) {
    if (loader->error) return NULL;
    size_t num_bytes = sizeof(Allocation) + (size_t)count * element_size;
    Allocation *allocation = SM_CALLOC(1, num_bytes);
    require(loader, allocation != NULL, "there is not enough memory for this model");
    if (!allocation) return NULL;
    allocation->next = loader->model->allocations;
    loader->model->allocations = allocation;
    loader->model->statistics.num_memory_bytes += num_bytes;
    return allocation + 1;
}

// Returns memory that sm_reset also clears.
static void *allocate_state(Loader *loader, int count, size_t element_size) {
    void *memory = allocate(loader, count, element_size);
    if (memory) loader->model->allocations->num_state_bytes = (size_t)count * element_size;  // It is first in the list.
    return memory;
}

// Returns a pointer into the tensors, after checking its bounds. Every read of the tensors gets its pointer here.
static const void *locate(Loader *loader, uint64_t offset, uint64_t num_bytes, unsigned alignment) {
    require(loader, offset <= loader->size && num_bytes <= loader->size - offset, "the file is truncated or damaged");
    require(loader, offset % alignment == 0, "the file is damaged: a tensor is not aligned");
    // If all blocks could share their tensors, a small file could ask for much memory and time.
    loader->num_taken += num_bytes;
    require(loader, loader->num_taken <= loader->size, "the file is truncated or damaged");
    return loader->error ? NULL : loader->tensors + offset;
}

// The functions named take_ consume the next entry of the index, which consists of 32-bit words.
static const uint32_t *take_words(Loader *loader, int count) {
    const uint32_t *words = locate(loader, loader->position, 4 * (uint64_t)count, 4);
    loader->position += 4 * (uint64_t)count;
    return words;
}

static uint32_t take_word(Loader *loader) {
    const uint32_t *word = take_words(loader, 1);
    return word ? *word : 0;
}

// Returns a number in [low, high], even after an error.
static int take_setting(Loader *loader, uint32_t low, uint32_t high) {
    uint32_t value = take_word(loader);
    require(loader, value >= low && value <= high, "the file is damaged: a setting is out of range");
    return (int)(loader->error ? low : value);
}

// A tensor's entry is its offset, in two words.
static const void *take_tensor(Loader *loader, int num_rows, int row_bytes, unsigned alignment) {
    uint64_t low = take_word(loader);
    uint64_t high = take_word(loader);
    return locate(loader, high << 32 | low, (uint64_t)num_rows * (uint64_t)row_bytes, alignment);
}

static const float *take_floats(Loader *loader, int count) { return take_tensor(loader, count, 4, 4); }

static float take_float(Loader *loader) {
    const float *value = take_floats(loader, 1);
    return value ? *value : 0;
}

// These limits keep all sizes, and all sums of weights times events, within 31 bits.
static void load_config(Loader *loader, Config *config) {
    require(loader, take_word(loader) == INDEX_MAGIC,
            "this is not a model file with an index for the runtime. `spikemesh export` without --dense writes one");
    uint32_t version = take_word(loader);
    require(loader, version >= INDEX_VERSION, "the file needs an earlier version of this runtime");
    require(loader, version <= INDEX_VERSION, "the file needs a later version of this runtime");
    config->format = (Format)take_setting(loader, FLOAT32, INT4);
    config->vocab_size = take_setting(loader, FIRST_MERGED_TOKEN, NO_TOKEN);
    config->d_embedding = take_setting(loader, 1, 1 << 14);
    config->d_model = take_setting(loader, 1, 1 << 14);
    require(loader, config->d_model % config->d_embedding == 0, "the file is damaged: the embedding has a wrong width");
    config->d_ff = take_setting(loader, 1, 1 << 16);
    config->num_layers = take_setting(loader, 1, 512);
    config->conv_size = take_setting(loader, 1, 32);
    config->num_groups = take_setting(loader, 1, 32);
    config->max_event = take_setting(loader, 1, 127);
    config->gate = take_setting(loader, 0, 1);
    config->norm = take_setting(loader, 0, 1);
    config->d_memory = take_setting(loader, 0, 1 << 14);
    config->copy_length = take_setting(loader, 0, 255);
}

// Checks what encoding and decoding rely on: a merge joins earlier tokens, and its result is not too long.
static void load_tokenizer(Loader *loader, sm_tokenizer *tokenizer) {
    int num_merges = take_setting(loader, 0, (uint32_t)(loader->model->config.vocab_size - FIRST_MERGED_TOKEN));
    tokenizer->merges = take_words(loader, num_merges);
    tokenizer->order = take_words(loader, num_merges);
    // Only merges that have been checked count, and sm_decode gives no bytes for a later token.
    for (int i = 0; i < num_merges && !loader->error; i++) {
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        int left_size = sm_decode(tokenizer, (int)(tokenizer->merges[i] >> 16), bytes);
        int right_size = sm_decode(tokenizer, (int)(tokenizer->merges[i] & 0xFFFF), bytes);
        bool is_valid = left_size > 0 && right_size > 0 && left_size + right_size <= SM_MAX_TOKEN_BYTES;
        require(loader, is_valid && tokenizer->order[i] < (uint32_t)num_merges, "the file's tokenizer is damaged");
        tokenizer->num_merges++;
    }
}

static void find_valid_states(Loader *loader, sm_model *model) {
    model->valid_states = allocate(loader, model->config.vocab_size, sizeof(uint8_t));
    if (loader->error) return;
    for (int token = 0; token < model->config.vocab_size; token++) {
        uint8_t bytes[SM_MAX_TOKEN_BYTES];
        int size = sm_decode(&model->tokenizer, token, bytes);
        for (int start = COMPLETE; start < INVALID && size > 0; start++) {
            Utf8State state = (Utf8State)start;
            for (int i = 0; i < size && state != INVALID; i++) state = read_utf8(state, bytes[i]);
            if (state != INVALID) model->valid_states[token] |= (uint8_t)(1 << start);
        }
    }
    model->valid_states[SM_END_OF_TEXT] = 1 << COMPLETE;
}

static void load_embedding(Loader *loader, Embedding *embedding) {
    const Config *config = &loader->model->config;
    if (config->format == FLOAT32) {
        embedding->rows = take_tensor(loader, config->vocab_size, 4 * config->d_embedding, 4);
    } else {
        embedding->rows = take_tensor(loader, config->vocab_size, config->d_embedding, 1);
        embedding->scales = take_floats(loader, config->vocab_size);
    }
}

// Takes the rows of a matrix. A strip may begin before them, but not before the file. That holds for every valid file,
// because it begins with the index.
static const uint8_t *take_rows(Loader *loader, int num_rows, int row_bytes, unsigned alignment) {
    const uint8_t *rows = take_tensor(loader, num_rows, row_bytes, alignment);
    bool has_margin = rows && rows - loader->tensors >= STRIP_BYTES;
    require(loader, has_margin, "the file is damaged: a matrix overlaps the index");
    return rows;
}

static Matrix load_matrix(Loader *loader, Format format, int num_inputs, int num_outputs, int num_groups) {
    bool is_even = num_inputs % num_groups == 0 && num_outputs % num_groups == 0;
    require(loader, is_even, "the file is damaged: a matrix cannot be split into its groups");
    Matrix matrix = {.format = format, .num_groups = num_groups};
    matrix.fan_in = num_inputs / num_groups;
    matrix.fan_out = num_outputs / num_groups;
    if (format == FLOAT32) {
        matrix.row_bytes = 4 * matrix.fan_out;
        matrix.rows = take_rows(loader, num_inputs, matrix.row_bytes, 4);
    } else {
        matrix.row_bytes = format == INT4 ? (matrix.fan_out + 1) / 2 : matrix.fan_out;
        matrix.rows = take_rows(loader, num_inputs, matrix.row_bytes, 1);
        matrix.scales = take_floats(loader, num_outputs);
    }
    return matrix;
}

static void load_neurons(Loader *loader, Neurons *neurons, int size, bool is_shuffled) {
    const float *leak_logits = take_floats(loader, size);
    neurons->size = size;
    neurons->thresholds = take_floats(loader, size);
    neurons->shuffle = is_shuffled ? take_words(loader, size) : NULL;
    neurons->leaks = allocate(loader, size, sizeof(float));
    neurons->potentials = allocate_state(loader, size, sizeof(float));
    neurons->events = allocate_state(loader, size, sizeof(uint8_t));
    for (int i = 0; i < size && !loader->error; i++) {
        neurons->leaks[i] = sigmoid(leak_logits[i]);
        bool exists = !is_shuffled || neurons->shuffle[i] < (uint32_t)size;  // A repeated neuron does no harm.
        require(loader, exists, "the file is damaged: a shuffle is wrong");
    }
}

static void load_input(Loader *loader, Input *input, int width, bool is_shuffled) {
    int num_taps = loader->model->config.conv_size;
    const float *taps_by_channel = take_floats(loader, width * num_taps);
    input->taps = allocate(loader, num_taps * width, sizeof(float));
    input->past = allocate_state(loader, num_taps * width, sizeof(float));
    for (int age = 0; age < num_taps && !loader->error; age++) {
        for (int i = 0; i < width; i++) input->taps[age * width + i] = taps_by_channel[i * num_taps + age];
    }
    load_neurons(loader, &input->neurons, width, is_shuffled);
}

static int get_w_in_outputs(const Config *config) { return config->gate ? 2 * config->d_ff : config->d_ff; }

static int get_num_hidden(const Config *config) { return config->d_ff + config->d_memory; }

static void load_block(Loader *loader, Block *block) {
    const Config *config = &loader->model->config;
    int width = config->d_model;
    load_input(loader, &block->input, width, true);
    block->w_in = load_matrix(loader, config->format, width, get_w_in_outputs(config), config->num_groups);
    if (config->d_memory > 0) {
        block->w_memory = load_matrix(loader, config->format, width, 2 * config->d_memory, config->num_groups);
        block->memory.biases = take_floats(loader, config->d_memory);
        block->memory.averages = allocate_state(loader, config->d_memory, sizeof(float));
    }
    load_neurons(loader, &block->hidden, get_num_hidden(config), true);
    block->w_out = load_matrix(loader, config->format, get_num_hidden(config), width, config->num_groups);
}

static void load_copy_head(Loader *loader, CopyHead *head) {
    const Config *config = &loader->model->config;
    const float *length_logits = take_floats(loader, config->copy_length + 1);
    float decay = sigmoid(take_float(loader));
    head->gain = take_float(loader);
    head->damping = take_float(loader);
    head->length_weights = allocate(loader, config->copy_length + 1, sizeof(float));
    head->age_weights = allocate(loader, COPY_WINDOW, sizeof(float));
    head->recent = allocate(loader, COPY_WINDOW, sizeof(uint16_t));
    head->match_lengths = allocate(loader, COPY_WINDOW, sizeof(uint8_t));
    head->votes = allocate(loader, config->vocab_size, sizeof(float));
    head->voted = allocate(loader, COPY_WINDOW, sizeof(uint16_t));
    head->totals = allocate(loader, COPY_WINDOW, sizeof(float));
    head->boosts = allocate(loader, COPY_WINDOW, sizeof(float));
    if (loader->error) return;
    for (int length = 0; length <= config->copy_length; length++) {
        head->length_weights[length] = exponential(clamp(length_logits[length], -INFINITY, MAX_COPY_EXPONENT));
    }
    double weight = 1;                                               // decay^age
    for (int age = 0; age < COPY_WINDOW && weight > 1e-30; age++) {  // Smaller floats would be slow to multiply.
        head->age_weights[age] = (float)weight;
        weight *= decay;
    }
}

static void allocate_scratch(Loader *loader, Scratch *scratch) {
    const Config *config = &loader->model->config;
    int max_neurons = max_int(config->d_model, get_num_hidden(config));
    int max_currents = max_int(max_neurons, get_w_in_outputs(config));
    int max_outputs = max_int(config->d_model, 2 * config->d_memory);
    scratch->stream = allocate(loader, config->d_model, sizeof(float));
    scratch->currents = allocate(loader, max_currents, sizeof(float));
    scratch->outputs = allocate(loader, max_outputs, sizeof(float));
    scratch->shuffled = allocate(loader, max_neurons + MASK_BITS, sizeof(uint8_t));
    scratch->events.rows = allocate(loader, max_neurons, sizeof(int));
    scratch->events.sizes = allocate(loader, max_neurons, sizeof(int16_t));
    scratch->candidates = allocate(loader, config->vocab_size, sizeof(Candidate));
}

static void load_model(Loader *loader, sm_model *model) {
    const Config *config = &model->config;
    load_config(loader, &model->config);
    load_tokenizer(loader, &model->tokenizer);
    load_embedding(loader, &model->embedding);
    find_valid_states(loader, model);
    model->blocks = allocate(loader, config->num_layers, sizeof(Block));
    for (int i = 0; i < config->num_layers && !loader->error; i++) load_block(loader, &model->blocks[i]);
    load_input(loader, &model->last_input, config->d_embedding, false);
    Format logits_format = config->format == INT4 ? INT8 : config->format;  // The output layer has at least 8 bits.
    model->w_logits = load_matrix(loader, logits_format, config->d_embedding, config->vocab_size, 1);
    model->logits = allocate_state(loader, config->vocab_size, sizeof(float));
    if (config->copy_length > 0) load_copy_head(loader, &model->copy_head);
    allocate_scratch(loader, &model->scratch);
    model->statistics.num_memory_bytes += sizeof(sm_model);
    model->statistics.num_populations = 2 * config->num_layers + 1;
    model->statistics.max_event = config->max_event;
    model->statistics.vocab_size = config->vocab_size;
}

// Points the loader at the tensors.
static void skip_json(Loader *loader, const uint8_t *file, size_t size) {
    uint64_t json_size = 0;
    if (size >= sizeof json_size) memcpy(&json_size, file, sizeof json_size);
    require(loader, size >= sizeof json_size && json_size <= size - sizeof json_size, "this is not a safetensors file");
    require(loader, (uintptr_t)file % 8 == 0, "the file must start at an address that is a multiple of 8");
    require(loader, json_size % 8 == 0, "the file's tensors are not aligned. `spikemesh export` aligns them");
    if (loader->error) return;
    loader->tensors = file + sizeof json_size + json_size;
    loader->size = size - sizeof json_size - json_size;
}

SM_API sm_model *sm_open(const void *file, size_t size, const char **error) {
    Loader loader = {.model = SM_CALLOC(1, sizeof(sm_model))};
    require(&loader, loader.model != NULL, "there is not enough memory for this model");
    skip_json(&loader, file, size);
    if (!loader.error) load_model(&loader, loader.model);
    if (!loader.error) return loader.model;
    if (error) *error = loader.error;
    sm_close(loader.model);
    return NULL;
}

SM_API void sm_close(sm_model *model) {
    if (!model) return;
    while (model->allocations) {
        Allocation *first = model->allocations;
        model->allocations = first->next;
        SM_FREE(first);
    }
    SM_FREE(model);
}

SM_API void sm_reset(sm_model *model) {
    for (Allocation *allocation = model->allocations; allocation; allocation = allocation->next) {
        memset(allocation + 1, 0, allocation->num_state_bytes);
    }
    for (int i = 0; i < model->config.num_layers; i++) {
        model->blocks[i].input.neurons.num_events = 0;
        model->blocks[i].hidden.num_events = 0;
    }
    model->last_input.neurons.num_events = 0;
    model->copy_head.num_recent = 0;
    model->copy_head.num_generated = 0;
    model->utf8_state = COMPLETE;
    model->statistics.num_steps = 0;
    model->statistics.num_synaptic_operations = 0;
    model->statistics.num_weight_bytes = 0;
}

// ---------------------------------------------------------------------------------------------------------------------
// Looking inside

SM_API sm_statistics sm_get_statistics(const sm_model *model) { return model->statistics; }

SM_API sm_population sm_get_population(const sm_model *model, int index) {
    if (index < 0 || index >= model->statistics.num_populations) return (sm_population){0};
    const Neurons *neurons = &model->last_input.neurons;
    if (index / 2 < model->config.num_layers) {
        const Block *block = &model->blocks[index / 2];
        neurons = index % 2 == 0 ? &block->input.neurons : &block->hidden;
    }
    return (sm_population){.num_events = neurons->num_events, .events = neurons->events, .num_neurons = neurons->size};
}

SM_API float sm_get_copy_logit(const sm_model *model, int age) {
    const CopyHead *head = &model->copy_head;
    if (age < 0 || age >= head->num_recent) return 0;
    int i = 0;
    while (head->voted[i] != head->recent[age]) i++;
    return head->boosts[i] * get_vote(head, age) / head->totals[i];
}
