// Defines the Python extension module spikemesh.kernels._native, which kernels/dispatch.py loads. It holds each kernel
// once per instruction set (generic, avx2, avx512). `instruction_sets` lists those that this CPU supports, best first,
// and `use_instruction_set` selects one for the whole process.
#include <string>

#include "arrays.hpp"
#include "bindings.hpp"
#include "dispatch.hpp"
#include <nanobind/stl/string.h>

namespace spikemesh {

static nb::tuple list_supported_sets() {
    nb::list names;
    for (const InstructionSet set : supported_sets()) names.append(to_name(set));
    return nb::tuple(names);
}

static void use_instruction_set(const std::string& name) {
    for (const InstructionSet set : supported_sets())
        if (name == to_name(set)) return selected_set().store(set);
    throw std::invalid_argument("this CPU does not support the instruction set '" + name + "'");
}

}  // namespace spikemesh

NB_MODULE(_native, m) {
    spikemesh::nb::set_leak_warnings(false);  // nanobind would report objects of models still alive at exit
    m.attr("instruction_sets") = spikemesh::list_supported_sets();
    m.def("use_instruction_set", &spikemesh::use_instruction_set, spikemesh::nb::arg("name"));
    spikemesh::bind_combine(m);
    spikemesh::bind_conv(m);
    spikemesh::bind_recurrence(m);
    spikemesh::bind_lif(m);
    spikemesh::bind_copy_head(m);
    spikemesh::bind_delta(m);
    spikemesh::bind_runtime(m);
}
