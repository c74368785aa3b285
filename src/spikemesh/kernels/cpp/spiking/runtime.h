// The functions of the C inference runtime as a table, so that the Python module can hold a copy for each instruction
// set. runtime.c fills the tables, and bind_runtime.cpp calls them. A member `name` is the function sm_name.
// The table also has functions that Python does not call, because the compiler would otherwise warn about them.
#pragma once
#include "../../../../../runtime/spikemesh.h"

typedef struct {
    sm_model *(*open)(const void *file, size_t size, const char **error);
    void (*close)(sm_model *model);
    void (*reset)(sm_model *model);
    const sm_tokenizer *(*get_tokenizer)(const sm_model *model);
    size_t (*encode)(const sm_tokenizer *tokenizer, const uint8_t *text, size_t size, uint16_t *tokens);
    int (*decode)(const sm_tokenizer *tokenizer, int token, uint8_t *bytes);
    int (*measure_word)(const uint8_t *text, size_t size);
    const float *(*step)(sm_model *model, int token, bool is_generated);
    float (*loss)(const sm_model *model, int token);
    int (*sample)(sm_model *model, sm_sampler *sampler);
    size_t (*split_prompt)(sm_model *model, const uint8_t *prompt, size_t size);
    sm_statistics (*get_statistics)(const sm_model *model);
    sm_population (*get_population)(const sm_model *model, int index);
    float (*get_copy_logit)(const sm_model *model, int age);
} RuntimeFunctions;

#ifdef __cplusplus
#include "../inline.hpp"

// Makes each table available as spikemesh::<instruction set>::runtime, where DISPATCH(runtime) looks for it.
#define SPIKEMESH_DECLARE(isa)                                                   \
    extern "C" const RuntimeFunctions spikemesh_runtime_##isa;                   \
    namespace spikemesh::isa {                                                   \
    inline constexpr const RuntimeFunctions *runtime = &spikemesh_runtime_##isa; \
    }
FOR_EACH_ISA(SPIKEMESH_DECLARE)
#undef SPIKEMESH_DECLARE
#endif
