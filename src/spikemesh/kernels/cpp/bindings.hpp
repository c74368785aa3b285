// Each function adds one family of kernels to the Python module. module.cpp calls them, and the file of the same name,
// such as spiking/bind_lif.cpp, defines each.
#pragma once
#include <nanobind/nanobind.h>

namespace spikemesh {

void bind_combine(nanobind::module_& m);
void bind_conv(nanobind::module_& m);
void bind_recurrence(nanobind::module_& m);
void bind_lif(nanobind::module_& m);
void bind_copy_head(nanobind::module_& m);
void bind_delta(nanobind::module_& m);
void bind_runtime(nanobind::module_& m);

}  // namespace spikemesh
