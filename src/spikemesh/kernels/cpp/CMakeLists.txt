# Builds the kernels, which do not depend on Python, as object libraries and lists them in the variable KERNELS.
# DISPATCH_DEFINITIONS has the macros that tell dispatch.hpp which instruction sets were compiled.

# Exact sums require every operation to be rounded as written. -ffp-contract=off stops the compiler from fusing
# a multiplication and an addition. The few sources that allow fusing are listed below.
set(STRICT $<$<NOT:$<CONFIG:Debug>>:-O3> -ffp-contract=off -fno-math-errno -fno-trapping-math -Wno-psabi)

# These sources are compiled once per instruction set, into the namespace given by the macro ISA.
set(PER_INSTRUCTION_SET
  merge/combine.cpp
  delta/accumulate.cpp delta/positions.cpp delta/quantize.cpp delta/select.cpp delta/sums.cpp
  spiking/conv.cpp spiking/recurrence.cpp spiking/lif_feature_major.cpp spiking/lif_time_major.cpp
  spiking/copy_head.cpp spiking/runtime.c)
set_source_files_properties(spiking/conv.cpp spiking/lif_feature_major.cpp spiking/lif_time_major.cpp
  PROPERTIES COMPILE_OPTIONS "-ffp-contract=fast")

function(add_kernels name)
  add_library(kernels_${name} OBJECT ${ARGN})
  set_target_properties(kernels_${name} PROPERTIES POSITION_INDEPENDENT_CODE ON C_STANDARD 11
    C_VISIBILITY_PRESET hidden CXX_VISIBILITY_PRESET hidden)
  target_compile_options(kernels_${name} PRIVATE ${STRICT})
  set(KERNELS ${KERNELS} kernels_${name} PARENT_SCOPE)
endfunction()

set(OPTIONS_avx2 -march=x86-64-v3)
set(AVX512 -march=x86-64-v4 -mprefer-vector-width=512 CACHE STRING "AVX-512 options (make test-avx512 overrides them)")
set(OPTIONS_avx512 ${AVX512})

if(NOT CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64|amd64")
  set(SETS generic)
elseif(THIS_CPU_ONLY)
  try_run(EXIT_CODE IS_COMPILED ${CMAKE_CURRENT_BINARY_DIR} ${CMAKE_CURRENT_SOURCE_DIR}/print_best_set.cpp
    COMPILE_OUTPUT_VARIABLE LOG RUN_OUTPUT_VARIABLE SETS)
  if(NOT SETS MATCHES "^(generic|avx2|avx512)$")
    message(FATAL_ERROR "Cannot detect this CPU's instruction set. Try `make install-portable`.\n${LOG}\n${SETS}")
  endif()
  set(DISPATCH_DEFINITIONS SPIKEMESH_X86 SPIKEMESH_ONLY_SET=${SETS} PARENT_SCOPE)
else()
  set(SETS generic avx2 avx512)
  set(DISPATCH_DEFINITIONS SPIKEMESH_X86 PARENT_SCOPE)
endif()

add_kernels(exact merge/exact.cpp)
foreach(name IN LISTS SETS)
  add_kernels(${name} ${PER_INSTRUCTION_SET})
  target_compile_definitions(kernels_${name} PRIVATE ISA=${name})
  target_compile_options(kernels_${name} PRIVATE ${OPTIONS_${name}})
endforeach()
set(KERNELS ${KERNELS} PARENT_SCOPE)
