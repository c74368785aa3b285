// Makes the runtime use the allocator in fuzz.c.
#include <stddef.h>

void *counting_calloc(size_t count, size_t size);
void counting_free(void *block);

#define SM_CALLOC counting_calloc
#define SM_FREE counting_free
