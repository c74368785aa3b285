// timer.c is the main loop of every timed program. One other file of this folder defines these functions.
#include <stdint.h>

typedef struct {
    uint64_t num_operations;
} Counts;

// Takes the program's arguments, without its name.
void open_contender(char **arguments);

// Is called before each turn, and is not timed.
void start_turn(void);

// Reads one token, and returns the logits of the next one.
const float *step(uint16_t token);

// Returns the totals of all steps so far, or zeros if the contender does not count.
Counts get_counts(void);

// Prints a message and exits.
_Noreturn void fail(const char *message);
