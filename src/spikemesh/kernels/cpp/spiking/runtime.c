// Compiles the C inference runtime for the Python module. The build compiles this file once per instruction set, with
// the macro ISA as generic, avx2 or avx512. The copies would clash in the linker, so SM_API makes their functions
// static. Each copy exports only a table of them, such as spikemesh_runtime_avx2, and bind_runtime.cpp picks one.
#define SM_API static
#include "../../../../../runtime/spikemesh.c"

#include "runtime.h"

// The second macro expands ISA before the first one pastes it.
#define JOIN(prefix, isa) prefix##isa
#define TABLE_NAME(isa) JOIN(spikemesh_runtime_, isa)

const RuntimeFunctions TABLE_NAME(ISA) = {
    .open = sm_open,
    .close = sm_close,
    .reset = sm_reset,
    .get_tokenizer = sm_get_tokenizer,
    .encode = sm_encode,
    .decode = sm_decode,
    .measure_word = sm_measure_word,
    .step = sm_step,
    .loss = sm_loss,
    .sample = sm_sample,
    .split_prompt = sm_split_prompt,
    .get_statistics = sm_get_statistics,
    .get_population = sm_get_population,
    .get_copy_logit = sm_get_copy_logit,
};
