// Inference for spikemesh's spiking language model. spikemesh.h documents the functions.
//
// For each byte, with u as the residual stream and LIF as a population of leaky integrate-and-fire neurons:
//
//     u = embedding of the byte + embeddings of the n-grams, the word and the column that end in it
//     each block:
//         a    = LIF(conv(norm(u)))
//         x, g = W_in a
//         h    = LIF([norm(x * silu(g)), norm(fast_weights(W_memory a))])
//         u    = u + W_out h
//     logits = W_logits LIF(conv(norm(u))) + copy head
//
// Every matrix multiplies events, which are small integers and mostly zero. An event adds one contiguous row of
// weights, and the rows of silent neurons are never read. docs/design/model-file.md has the equations and the file.
//
// The structs come first, then the layers, and then sm_step, which joins them and is a good place to start reading.
// Sampling and loading follow. The layers pass their results to each other in `model->scratch`.
//
// The products use the vector types of GCC and Clang, which work on any processor. The other loops are vectorized at
// -O3. No sum depends on the vector width, so all processors give the same logits, to the bit, unless the compiler
// fuses multiplications and additions (see -ffp-contract).

#include "spikemesh.h"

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
    NUM_BYTES = 256,     // the vocabulary
    MAX_NGRAM = 32,      // the length of the longest n-grams that can have embeddings
    MAX_WORD = 16,       // Only this many letters select a word's embedding.
    MAX_COLUMN = 127,    // Later positions in a line share this one's embedding.
    COLUMN_WIDTH = 8,    // the width of that embedding
    COPY_WINDOW = 4096,  // how far back the copy head searches
    MASK_BITS = 64,      // how many neurons are searched for events at once

    MAX_TABLES = (MAX_NGRAM - 1) + 2,  // one for each length of n-grams from 2 on, one for words and one for columns

    // A head of the fast weights has keys in groups, and stores a row of values for each key.
    NUM_KEY_GROUPS = 8,
    KEYS_PER_GROUP = 8,
    NUM_KEYS = NUM_KEY_GROUPS * KEYS_PER_GROUP,
    HEAD_WIDTH = 32,
    HEAD_INPUTS = NUM_KEYS + HEAD_WIDTH + 1,  // a score per key, the values to store, and a gate
};

typedef enum { FLOAT32, INT8, INT4 } Format;

// The fields of ModelConfig that inference needs. lm/model/config.py describes them.
typedef struct {
    Format format;
    int d_model;
    int d_ff;
    int num_layers;
    int conv_size;
    int num_groups;
    int max_event;
    bool gate;
    bool norm;
    int ngram_order;
    bool word_embedding;
    int ngram_rows;
    int ngram_dim;
    bool column_embedding;
    int fast_weight_heads;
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

typedef enum { BY_NGRAM, BY_WORD, BY_COLUMN } TableKind;

// Embeddings, of which one row is added to some channels of the residual stream.
typedef struct {
    TableKind kind;
    int order;  // the length of the n-grams
    int num_rows;
    int width;
    int first_channel;
    const void *rows;
    const float *scales;  // one per row of 8-bit integers, or NULL for floats
} Table;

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
    float *taps;  // [conv_size, d_model]: the convolution's weights, starting with those of the latest step
    float *past;  // [conv_size, d_model]: a ring of the latest normalized streams
    Neurons neurons;
} Input;

// One head of a block's associative memory.
typedef struct {
    float rows[NUM_KEYS][HEAD_WIDTH];
    int winners[NUM_KEY_GROUPS];  // the keys that won at the latest step
} FastWeights;

typedef struct {
    Input input;
    Matrix w_in;
    Matrix w_memory;
    FastWeights *heads;
    Neurons hidden;
    Matrix w_out;
} Block;

// A *match* is an earlier place where the text ended in the same bytes as it does now. It votes for the byte that came
// next there. The *age* of a byte is the number of bytes that have been read after it.
typedef struct {
    float *length_weights;  // [copy_length + 1]: a vote is the product of this weight and the next
    float *age_weights;     // [COPY_WINDOW]
    float prior;            // The logits grow by gain * votes / (prior + all votes).
    float gain;
    uint8_t *match_lengths;  // [COPY_WINDOW], by the age of the byte that a match votes for
    int longest_ignored;     // Matches up to this length did not count at the latest step.
    float scale;             // what turned that step's votes into logits
} CopyHead;

// The neurons of one population that have just fired, in the order of the next matrix's rows.
typedef struct {
    int count;
    int *rows;
    int16_t *sizes;
} Events;

// What the model has read.
typedef struct {
    uint8_t bytes[COPY_WINDOW + 1];  // by age, so the latest comes first
    int length;                      // how many of them exist
    int num_generated;               // how many of the latest bytes the model has produced
    int num_missing;                 // the bytes that the latest UTF-8 character still lacks
} Text;

// Vectors that live for part of a step.
typedef struct {
    float *stream;      // the residual stream, u
    float *currents;    // the input of the population that fires next
    float *outputs;     // the product of W_memory or W_out
    uint8_t *shuffled;  // the events of a population in the order of the rows, and then MASK_BITS zeros
    Events events;      // those that are not 0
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
    Table byte_table;
    Table tables[MAX_TABLES];
    int num_tables;
    Block *blocks;
    Input last_input;
    Matrix w_logits;
    CopyHead copy_head;

    Text text;
    Scratch scratch;
    float logits[NUM_BYTES];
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
    int width = model->config.d_model;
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
    STRIP_BYTES = 64,  // The last strip of a row may reach beyond it, and that part of its sums is not used.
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

// Adds one strip of a batch to the outputs of its group. It starts at byte `start`, and has `num_bytes` within the row.
static void add_float_strip(const Batch *batch, int start, int num_bytes, float *outputs) {
    Floats sums[STRIP_VECTORS] = {0};
    for (int k = 0; k < batch->count; k++) {
        __builtin_prefetch(batch->later_rows[k] + start + num_bytes - 1, 0, 2);
        for (int v = 0; v < STRIP_VECTORS; v++) {
            Floats weights;
            memcpy(&weights, batch->rows[k] + start + v * VECTOR_BYTES, sizeof weights);
            sums[v] += (float)batch->sizes[k] * weights;
        }
    }
    float strip[STRIP_BYTES / 4];
    memcpy(strip, sums, sizeof strip);
    for (int i = 0; i < num_bytes / 4; i++) outputs[start / 4 + i] += strip[i];
}

// The same for integer weights of `width` bits, which start at bit `offset` of each byte.
//
// It reads the bytes in pairs, as 16-bit numbers. Shifting such a number left and then right extracts a weight with its
// sign, and unlike widening, that is fast in every instruction set.
__attribute__((always_inline)) static inline void add_integer_strip(const Batch *batch, int start, int num_bytes,
                                                                    int offset, int width, float *outputs) {
    Shorts even_sums[STRIP_VECTORS] = {0};
    Shorts odd_sums[STRIP_VECTORS] = {0};
    for (int k = 0; k < batch->count; k++) {
        if (offset == 0) __builtin_prefetch(batch->later_rows[k] + start + num_bytes - 1, 0, 2);
        for (int v = 0; v < STRIP_VECTORS; v++) {
            UnsignedShorts pairs;
            memcpy(&pairs, batch->rows[k] + start + v * VECTOR_BYTES, sizeof pairs);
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
    for (int i = 0; i < num_bytes; i++) outputs[start + i] += (float)strip[i];
}

// Adds each row of a batch, times its event, to the outputs of its group.
static void add_batch(const Matrix *matrix, const Batch *batch, float *outputs) {
    int row_bytes = matrix->row_bytes;
    for (int start = 0; start < row_bytes; start += STRIP_BYTES) {
        int num_bytes = min_int(STRIP_BYTES, row_bytes - start);
        if (matrix->format == FLOAT32) {
            add_float_strip(batch, start, num_bytes, outputs);
        } else if (matrix->format == INT8) {
            add_integer_strip(batch, start, num_bytes, 0, 8, outputs);
        } else {
            // The low 4 bits of the bytes hold the first half of the row, and the high 4 bits the rest. If the row's
            // length is odd, the last byte's high bits are unused.
            int num_high = min_int(num_bytes, matrix->fan_out - row_bytes - start);
            add_integer_strip(batch, start, num_bytes, 0, 4, outputs);
            add_integer_strip(batch, start, num_high, 4, 4, outputs + row_bytes);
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
// Embeddings. kernels/spiking/ngrams.py selects the same rows for training.

// Returns the byte that was read `age` steps before the latest, or -1 before the start of the text.
static int get_byte(const Text *text, int age) { return age < text->length ? text->bytes[age] : -1; }

// Returns a letter in lowercase, another part of a word as it is, and 0 for anything else.
static int to_word_character(int byte) {
    int lowercase = byte | 32;
    if (lowercase >= 'a' && lowercase <= 'z') return lowercase;
    bool is_digit = byte >= '0' && byte <= '9';
    return is_digit || byte == '_' || byte == '\'' || byte >= 128 ? byte : 0;
}

static uint64_t mix(uint64_t hash, int item) { return (hash * 1000003 + (uint64_t)item) & 0x7FFFFFFF; }

// Returns the row that the end of the text selects. Words and n-grams are hashed, starting with their latest byte.
static int find_row(const Table *table, const Text *text) {
    if (table->kind == BY_COLUMN) {  // As in training, a line whose start is unknown counts as a long one.
        int column = 0;
        while (column < MAX_COLUMN && get_byte(text, column) != '\n') column++;
        return column;
    }
    uint64_t hash = 0;
    if (table->kind == BY_WORD) {
        for (int age = 0; age < MAX_WORD; age++) {
            int character = to_word_character(get_byte(text, age));
            if (character == 0) break;
            hash = mix(hash, character);
        }
    } else {
        for (int age = 0; age < table->order; age++) hash = mix(hash, get_byte(text, age) + 1);
    }
    return (int)((hash * 2654435761u >> 7) % (uint64_t)table->num_rows);
}

static void add_row(const Table *table, int row, float *stream) {
    float *restrict channels = stream + table->first_channel;
    int width = table->width;
    size_t start = (size_t)row * (size_t)width;
    if (table->scales) {
        const int8_t *values = (const int8_t *)table->rows + start;
        float scale = table->scales[row];
        for (int i = 0; i < width; i++) channels[i] += scale * (float)values[i];
    } else {
        const float *values = (const float *)table->rows + start;
        for (int i = 0; i < width; i++) channels[i] += values[i];
    }
}

// Starts the residual stream.
static void embed(sm_model *model) {
    float *stream = model->scratch.stream;
    memset(stream, 0, (size_t)model->config.d_model * sizeof(float));
    for (int i = 0; i < model->num_tables; i++) {
        add_row(&model->tables[i], find_row(&model->tables[i], &model->text), stream);
    }
    add_row(&model->byte_table, model->text.bytes[0], stream);
}

// ---------------------------------------------------------------------------------------------------------------------
// Fast weights: an associative memory with the delta rule (Schlag, Irie & Schmidhuber 2021).
// lm/layers/fast_weights.py has the equations.

// In each group, the key with the highest score wins. In a tie, the first does.
static void choose_winners(FastWeights *head, const float *scores) {
    for (int group = 0; group < NUM_KEY_GROUPS; group++) {
        int best = group * KEYS_PER_GROUP;
        float best_score = scores[best];
        for (int key = best + 1; key < (group + 1) * KEYS_PER_GROUP; key++) {
            best = scores[key] > best_score ? key : best;
            best_score = scores[key] > best_score ? scores[key] : best_score;
        }
        head->winners[group] = best;
    }
}

static void average_winners(const FastWeights *head, float *restrict mean) {
    const float *rows[NUM_KEY_GROUPS];
    for (int group = 0; group < NUM_KEY_GROUPS; group++) rows[group] = head->rows[head->winners[group]];
    for (int i = 0; i < HEAD_WIDTH; i++) {
        float sum = 0;
        for (int group = 0; group < NUM_KEY_GROUPS; group++) sum += rows[group][i];
        mean[i] = sum / NUM_KEY_GROUPS;
    }
}

// Moves the rows of the previous step's winners toward the new values, and then recalls the rows of the new winners. A
// key thus recalls what came after it the last time. The first step of a text has no previous winners.
static void step_fast_weights(FastWeights *head, const float *inputs, bool has_winners, float *restrict recalled) {
    if (has_winners) {
        const float *values = inputs + NUM_KEYS;
        float gate = inputs[NUM_KEYS + HEAD_WIDTH];
        float strength = 1.0f / (1.0f + (1.0f + gate) * (1.0f + gate));  // between 0 and 1
        float update[HEAD_WIDTH];
        average_winners(head, update);  // what these keys recall so far
        for (int i = 0; i < HEAD_WIDTH; i++) update[i] = (values[i] - update[i]) * strength;
        for (int group = 0; group < NUM_KEY_GROUPS; group++) {
            float *row = head->rows[head->winners[group]];
            for (int i = 0; i < HEAD_WIDTH; i++) row[i] = row[i] * (63.0f / 64.0f) + update[i];  // Decay bounds it.
        }
    }
    choose_winners(head, inputs);
    average_winners(head, recalled);
    for (int i = 0; i < HEAD_WIDTH; i++) recalled[i] *= 2.0f;
}

// ---------------------------------------------------------------------------------------------------------------------
// The copy head raises the logits of the bytes that followed matches. lm/layers/copy_head.py has the equations.

static float get_vote(const CopyHead *head, int age) {
    return head->length_weights[head->match_lengths[age]] * head->age_weights[age];
}

static void step_copy_head(sm_model *model) {
    CopyHead *head = &model->copy_head;
    const uint8_t *bytes = model->text.bytes;
    uint8_t *lengths = head->match_lengths;
    int num_ages = model->text.length - 1;
    uint8_t longest_to_extend = (uint8_t)(model->config.copy_length - 1);  // Lengths stop growing at copy_length.
    uint8_t latest = bytes[0];
    // A match grows by one if it voted for the latest byte, and otherwise ends. It then votes for the byte after that
    // one, which by now has the same age, so it keeps its place in the array.
    for (int age = 0; age < num_ages; age++) {
        uint8_t kept = lengths[age] < longest_to_extend ? lengths[age] : longest_to_extend;
        lengths[age] = bytes[age + 1] == latest ? (uint8_t)(kept + 1) : 0;
    }

    // Only matches that are longer than the longest one in the model's own output count. The model then neither repeats
    // itself, nor copies a passage twice: its first copy would match just as well as the original.
    int num_generated = min_int(model->text.num_generated, num_ages);
    uint8_t longest_ignored = 0;
    for (int age = 0; age < num_generated; age++) {
        longest_ignored = lengths[age] > longest_ignored ? lengths[age] : longest_ignored;
    }

    float votes[NUM_BYTES] = {0};
    float total = 0;
    for (int age = 0; age < num_ages; age++) {
        if (lengths[age] <= longest_ignored) continue;
        float vote = get_vote(head, age);
        votes[bytes[age]] += vote;
        total += vote;
    }
    head->longest_ignored = longest_ignored;
    head->scale = head->gain / (head->prior + total);
    for (int byte = 0; byte < NUM_BYTES; byte++) model->logits[byte] += head->scale * votes[byte];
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

// Adds a block's output to the residual stream.
static void step_block(sm_model *model, Block *block) {
    const Config *config = &model->config;
    float *currents = model->scratch.currents;
    float *outputs = model->scratch.outputs;
    read_stream(model, &block->input);

    multiply(model, &block->w_in, currents);
    if (config->gate) apply_gate(currents, currents + config->d_ff, config->d_ff);
    normalize(config, currents, config->d_ff);
    if (config->fast_weight_heads > 0) {
        float *recalled = currents + config->d_ff;  // The gates were here, but are no longer needed.
        bool has_winners = model->statistics.num_steps > 0;
        multiply(model, &block->w_memory, outputs);
        for (int i = 0; i < config->fast_weight_heads; i++) {
            step_fast_weights(&block->heads[i], outputs + i * HEAD_INPUTS, has_winners, recalled + i * HEAD_WIDTH);
        }
        normalize(config, recalled, config->fast_weight_heads * HEAD_WIDTH);
    }
    fire(model, &block->hidden);

    multiply(model, &block->w_out, outputs);
    float *stream = model->scratch.stream;
    int width = config->d_model;
    for (int i = 0; i < width; i++) stream[i] += outputs[i];
}

// Returns whether `byte` keeps the text valid UTF-8 (RFC 3629, section 4).
static bool may_follow(const Text *text, int byte) {
    if (text->num_missing == 0) return byte < 0x80 || (byte >= 0xC2 && byte <= 0xF4);
    switch (text->bytes[0]) {
        case 0xE0: return byte >= 0xA0 && byte <= 0xBF;
        case 0xED: return byte >= 0x80 && byte <= 0x9F;
        case 0xF0: return byte >= 0x90 && byte <= 0xBF;
        case 0xF4: return byte >= 0x80 && byte <= 0x8F;
        default: return byte >= 0x80 && byte <= 0xBF;
    }
}

// Adds a byte to the text. A prompt need not be valid UTF-8.
static void append(Text *text, uint8_t byte, bool is_generated) {
    if (text->num_missing > 0 && may_follow(text, byte)) {
        text->num_missing--;
    } else {  // The first byte of a character says how many more follow.
        text->num_missing = byte > 0xF4 ? 0 : (byte >= 0xC2) + (byte >= 0xE0) + (byte >= 0xF0);
    }
    int num_kept = min_int(text->length, COPY_WINDOW);
    memmove(text->bytes + 1, text->bytes, (size_t)num_kept);
    text->bytes[0] = byte;
    text->length = num_kept + 1;
    text->num_generated = is_generated ? min_int(text->num_generated + 1, COPY_WINDOW) : 0;
}

SM_API const float *sm_step(sm_model *model, uint8_t byte, bool is_generated) {
    append(&model->text, byte, is_generated);
    embed(model);
    for (int i = 0; i < model->config.num_layers; i++) step_block(model, &model->blocks[i]);
    read_stream(model, &model->last_input);
    multiply(model, &model->w_logits, model->logits);
    if (model->config.copy_length > 0) step_copy_head(model);
    model->statistics.num_steps++;
    return model->logits;
}

// ---------------------------------------------------------------------------------------------------------------------
// Scoring and sampling

SM_API float sm_loss(const sm_model *model, uint8_t byte) {
    const float *logits = model->logits;
    float highest = logits[0];
    for (int i = 1; i < NUM_BYTES; i++) highest = logits[i] > highest ? logits[i] : highest;
    float total = 0;
    for (int i = 0; i < NUM_BYTES; i++) total += expf(logits[i] - highest);
    return logf(total) + (highest - logits[byte]);
}

// Returns a number in (0, 1], with SplitMix64 (Steele, Lea & Flood 2014). A 0 would pick a byte however unlikely it is.
static float draw_uniform(uint64_t *state) {
    *state += 0x9E3779B97F4A7C15u;
    uint64_t bits = *state;
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9u;
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EBu;
    bits ^= bits >> 31;
    return (float)((bits >> 40) + 1) / (1 << 24);
}

// Sorts bytes by falling logit, with an insertion sort. In a tie, they keep their order.
static void sort_by_logit(uint8_t *bytes, int count, const float *logits) {
    for (int i = 1; i < count; i++) {
        uint8_t byte = bytes[i];
        int place = i;
        for (; place > 0 && logits[bytes[place - 1]] < logits[byte]; place--) bytes[place] = bytes[place - 1];
        bytes[place] = byte;
    }
}

SM_API uint8_t sm_sample(const sm_model *model, sm_sampler *sampler) {
    const float *logits = model->logits;
    uint8_t candidates[NUM_BYTES] = {0};
    int count = 0;
    for (int byte = 0; byte < NUM_BYTES; byte++) {
        if (may_follow(&model->text, byte)) candidates[count++] = (uint8_t)byte;
    }
    uint8_t best = candidates[0];
    for (int i = 1; i < count; i++) best = logits[candidates[i]] > logits[best] ? candidates[i] : best;
    if (!(sampler->temperature > 0)) return best;

    float top_p = sampler->top_p > 0 ? sampler->top_p : 1;
    if (sampler->top_k > 0 || top_p < 1) sort_by_logit(candidates, count, logits);
    if (sampler->top_k > 0) count = min_int(count, sampler->top_k);
    float cumulative[NUM_BYTES] = {0};  // unnormalized probabilities, each added to those before it
    for (int i = 0; i < count; i++) {
        cumulative[i] = exponential((logits[candidates[i]] - logits[best]) / sampler->temperature);
    }
    for (int i = 1; i < count; i++) cumulative[i] += cumulative[i - 1];
    int last = 0;  // the last candidate within top_p
    while (last < count - 1 && cumulative[last] < top_p * cumulative[count - 1]) last++;

    float target = draw_uniform(&sampler->random_state) * cumulative[last];
    int chosen = 0;
    while (chosen < last && cumulative[chosen] < target) chosen++;
    return candidates[chosen];
}

// ---------------------------------------------------------------------------------------------------------------------
// Loading
//
// A model file is a safetensors file: the length of a JSON header, that header, and the tensors. We skip the JSON. The
// first tensor is an index with the config, the shuffles and the offsets of all other tensors, in the order in which
// the functions below take them. lm/model/runtime_index.py writes it.

enum { INDEX_MAGIC = 0x6B697073, INDEX_VERSION = 1 };  // The magic number reads "spik".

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
    require(loader, take_word(loader) == INDEX_VERSION, "the file needs another version of this runtime");
    config->format = (Format)take_setting(loader, FLOAT32, INT4);
    config->d_model = take_setting(loader, 1, 1 << 14);
    config->d_ff = take_setting(loader, 1, 1 << 16);
    config->num_layers = take_setting(loader, 1, 512);
    config->conv_size = take_setting(loader, 1, 32);
    config->num_groups = take_setting(loader, 1, 32);
    config->max_event = take_setting(loader, 1, 127);
    config->gate = take_setting(loader, 0, 1);
    config->norm = take_setting(loader, 0, 1);
    config->ngram_order = take_setting(loader, 1, MAX_NGRAM);
    config->word_embedding = take_setting(loader, 0, 1);
    config->ngram_rows = take_setting(loader, 1, 1 << 24);
    config->ngram_dim = take_setting(loader, 1, 1 << 14);
    config->column_embedding = take_setting(loader, 0, 1);
    config->fast_weight_heads = take_setting(loader, 0, 64);
    config->copy_length = take_setting(loader, 0, 255);
}

// Completes a table whose kind and shape are given.
static Table load_table(Loader *loader, Table table) {
    const Config *config = &loader->model->config;
    require(loader, table.first_channel + table.width <= config->d_model, "the file is damaged: a table is too wide");
    if (config->format == FLOAT32) {
        table.rows = take_tensor(loader, table.num_rows, 4 * table.width, 4);
    } else {
        table.rows = take_tensor(loader, table.num_rows, table.width, 1);
        table.scales = take_floats(loader, table.num_rows);
    }
    return table;
}

static void load_tables(Loader *loader, sm_model *model) {
    const Config *config = &model->config;
    model->byte_table = load_table(loader, (Table){.num_rows = NUM_BYTES, .width = config->d_model});
    if (config->column_embedding) {
        Table columns = {.kind = BY_COLUMN, .num_rows = MAX_COLUMN + 1, .width = COLUMN_WIDTH};
        columns.first_channel = config->ngram_dim;
        model->tables[model->num_tables++] = load_table(loader, columns);
    }
    Table hashed = {.kind = BY_WORD, .num_rows = config->ngram_rows, .width = config->ngram_dim};
    if (config->word_embedding) model->tables[model->num_tables++] = load_table(loader, hashed);
    hashed.kind = BY_NGRAM;
    for (hashed.order = 2; hashed.order <= config->ngram_order; hashed.order++) {
        model->tables[model->num_tables++] = load_table(loader, hashed);
    }
}

// Takes the rows of a matrix. The last strip may reach beyond them, but not beyond the file. That holds for every valid
// file, because it ends with the output layer, whose rows are whole strips.
static const uint8_t *take_rows(Loader *loader, int num_rows, int row_bytes, unsigned alignment) {
    const uint8_t *rows = take_tensor(loader, num_rows, row_bytes, alignment);
    if (!rows) return NULL;
    uint64_t end = (uint64_t)(rows - loader->tensors) + (uint64_t)num_rows * (uint64_t)row_bytes;
    int num_beyond = (STRIP_BYTES - row_bytes % STRIP_BYTES) % STRIP_BYTES;
    require(loader, end + (uint64_t)num_beyond <= loader->size, "the file is truncated or damaged");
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

// The fast weights' matrix and the output layer have at least 8 bits.
static Format get_precise_format(const Config *config) { return config->format == FLOAT32 ? FLOAT32 : INT8; }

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

static void load_input(Loader *loader, Input *input, bool is_shuffled) {
    int width = loader->model->config.d_model;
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

static int get_num_hidden(const Config *config) { return config->d_ff + config->fast_weight_heads * HEAD_WIDTH; }

static int gcd(int a, int b) { return b == 0 ? a : gcd(b, a % b); }

static void load_block(Loader *loader, Block *block) {
    const Config *config = &loader->model->config;
    int width = config->d_model;
    int num_heads = config->fast_weight_heads;
    load_input(loader, &block->input, true);
    block->w_in = load_matrix(loader, config->format, width, get_w_in_outputs(config), config->num_groups);
    if (num_heads > 0) {
        int num_groups = gcd(config->num_groups, num_heads);  // No head may straddle two groups.
        block->w_memory = load_matrix(loader, get_precise_format(config), width, num_heads * HEAD_INPUTS, num_groups);
        block->heads = allocate_state(loader, num_heads, sizeof(FastWeights));
    }
    load_neurons(loader, &block->hidden, get_num_hidden(config), true);
    block->w_out = load_matrix(loader, config->format, get_num_hidden(config), width, config->num_groups);
}

static void load_copy_head(Loader *loader, CopyHead *head) {
    int max_length = loader->model->config.copy_length;
    const float *length_logits = take_floats(loader, max_length);
    float decay = sigmoid(take_float(loader));
    head->prior = exponential(clamp(take_float(loader), -20.0f, INFINITY));
    head->gain = 8.0f * take_float(loader);  // The limits and this factor are those of lm/layers/connectivity.py.
    head->length_weights = allocate(loader, max_length + 1, sizeof(float));
    head->age_weights = allocate(loader, COPY_WINDOW, sizeof(float));
    head->match_lengths = allocate_state(loader, COPY_WINDOW, sizeof(uint8_t));
    if (loader->error) return;
    for (int length = 1; length <= max_length; length++) {
        head->length_weights[length] = exponential(clamp(length_logits[length - 1], -INFINITY, 40.0f));
    }
    double weight = decay;                                           // decay^(age + 1)
    for (int age = 0; age < COPY_WINDOW && weight > 1e-30; age++) {  // Smaller floats would be slow to multiply.
        head->age_weights[age] = (float)weight;
        weight *= decay;
    }
}

static void allocate_scratch(Loader *loader, Scratch *scratch) {
    const Config *config = &loader->model->config;
    int max_neurons = max_int(config->d_model, get_num_hidden(config));
    int max_currents = max_int(max_neurons, get_w_in_outputs(config));
    int max_outputs = max_int(config->d_model, config->fast_weight_heads * HEAD_INPUTS);
    scratch->stream = allocate(loader, config->d_model, sizeof(float));
    scratch->currents = allocate(loader, max_currents, sizeof(float));
    scratch->outputs = allocate(loader, max_outputs, sizeof(float));
    scratch->shuffled = allocate(loader, max_neurons + MASK_BITS, sizeof(uint8_t));
    scratch->events.rows = allocate(loader, max_neurons, sizeof(int));
    scratch->events.sizes = allocate(loader, max_neurons, sizeof(int16_t));
}

static void load_model(Loader *loader, sm_model *model) {
    const Config *config = &model->config;
    load_config(loader, &model->config);
    load_tables(loader, model);
    model->blocks = allocate(loader, config->num_layers, sizeof(Block));
    for (int i = 0; i < config->num_layers && !loader->error; i++) load_block(loader, &model->blocks[i]);
    load_input(loader, &model->last_input, false);
    model->w_logits = load_matrix(loader, get_precise_format(config), config->d_model, NUM_BYTES, 1);
    if (config->copy_length > 0) load_copy_head(loader, &model->copy_head);
    allocate_scratch(loader, &model->scratch);
    model->statistics.num_memory_bytes += sizeof(sm_model);
    model->statistics.num_populations = 2 * config->num_layers + 1;
    model->statistics.max_event = config->max_event;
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
    memset(&model->text, 0, sizeof model->text);
    memset(model->logits, 0, sizeof model->logits);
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
    if (model->config.copy_length == 0 || age < 0 || age >= model->text.length - 1) return 0;
    return head->match_lengths[age] > head->longest_ignored ? head->scale * get_vote(head, age) : 0;
}
