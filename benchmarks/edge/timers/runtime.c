// Our runtime. The argument is a model file.

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/stat.h>

#include "spikemesh.h"
#include "timer.h"

static sm_model *model;

void open_contender(char **arguments) {
    int descriptor = open(arguments[0], O_RDONLY);
    struct stat status;
    if (descriptor < 0 || fstat(descriptor, &status) != 0) fail("cannot open the model file");
    size_t size = (size_t)status.st_size;
    void *file = mmap(NULL, size, PROT_READ, MAP_PRIVATE | MAP_POPULATE, descriptor, 0);
    if (file == MAP_FAILED) fail("cannot map the model file");
    const char *error;
    model = sm_open(file, size, &error);
    if (!model) fail(error);
}

// The model reads on, because a reset would leave its copy head less text to search.
void start_turn(void) {}

const float *step(uint16_t token) { return sm_step(model, token, false); }

Counts get_counts(void) { return (Counts){.num_operations = sm_get_statistics(model).num_synaptic_operations}; }
