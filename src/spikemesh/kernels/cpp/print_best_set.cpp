// Prints the best instruction set of this x86 CPU. CMake runs this program for the option THIS_CPU_ONLY.
#include <cstdio>

#define SPIKEMESH_X86
#include "dispatch.hpp"

int main() { std::fputs(spikemesh::to_name(spikemesh::instruction_set()), stdout); }
