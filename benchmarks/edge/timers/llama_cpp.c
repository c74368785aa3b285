// llama.cpp on one thread, driven as its own llama-bench does. Without arguments, this prints its system info.
//
// The arguments are a GGUF file, "on" or "off" for flash attention, the types of the cached keys and values, and the
// number of tokens that the cache must hold.

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "ggml-cpu.h"
#include "llama.h"
#include "timer.h"

static struct llama_context *context;
static struct llama_batch_ext *batch;
static llama_pos position;

static void log_errors(enum ggml_log_level level, const char *text, void *unused) {
    (void)unused;
    if (level == GGML_LOG_LEVEL_ERROR) fputs(text, stderr);
}

static enum ggml_type parse_type(const char *name) {
    if (strcmp(name, "f32") == 0) return GGML_TYPE_F32;
    if (strcmp(name, "f16") == 0) return GGML_TYPE_F16;
    if (strcmp(name, "q8_0") == 0) return GGML_TYPE_Q8_0;
    fail("unknown type of cache");
}

void open_contender(char **arguments) {
    llama_log_set(log_errors, NULL);
    llama_backend_init();
    if (!arguments[0]) {
        puts(llama_print_system_info());
        exit(0);
    }
    // By default, llama.cpp repacks the weights if that is faster on this CPU.
    struct llama_model *model = llama_model_load_from_file(arguments[0], llama_model_default_params());
    if (!model) fail("llama.cpp cannot load the file");

    struct llama_context_params options = llama_context_default_params();
    options.n_ctx = (uint32_t)atoi(arguments[4]);
    options.n_batch = 1;
    options.n_ubatch = 1;
    options.n_threads = 1;
    options.n_threads_batch = 1;
    options.no_perf = true;
    bool has_flash_attention = strcmp(arguments[1], "on") == 0;
    options.flash_attn_type = has_flash_attention ? LLAMA_FLASH_ATTN_TYPE_ENABLED : LLAMA_FLASH_ATTN_TYPE_DISABLED;
    options.type_k = parse_type(arguments[2]);
    options.type_v = parse_type(arguments[3]);
    context = llama_init_from_model(model, options);
    if (!context) fail("llama.cpp refuses these settings");

    // Otherwise, every step would create a thread pool.
    struct ggml_threadpool_params pool_options = ggml_threadpool_params_default(1);
    llama_attach_threadpool(context, ggml_threadpool_new(&pool_options), NULL);
    batch = llama_batch_ext_init(context);
}

void start_turn(void) {
    llama_memory_clear(llama_get_memory(context), false);
    position = 0;
}

const float *step(uint16_t token) {
    llama_batch_ext_clear(batch);
    int32_t index = llama_batch_ext_add_token(batch, 0, token);
    llama_batch_ext_set_pos(batch, index, &position);
    llama_batch_ext_set_output_logits(batch, index, true);
    if (llama_process(context, LLAMA_PROCESS_TYPE_DECODE, batch) != 0) fail("llama.cpp cannot decode a token");
    position++;
    return llama_get_logits(context);
}

Counts get_counts(void) { return (Counts){0}; }
