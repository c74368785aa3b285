# Builds the kernels, which do not depend on Python, as object libraries and lists them in the variable KERNELS.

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

macro(add_instruction_set name)
  add_kernels(${name} ${PER_INSTRUCTION_SET})
  target_compile_definitions(kernels_${name} PRIVATE ISA=${name})
  target_compile_options(kernels_${name} PRIVATE ${ARGN})
endmacro()

add_kernels(exact merge/exact.cpp)
add_instruction_set(generic)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64|amd64")
  add_instruction_set(avx2 -march=x86-64-v3)
  set(AVX512 -march=x86-64-v4 -mprefer-vector-width=512 CACHE STRING "AVX-512 options (make test-avx512 overrides them)")
  add_instruction_set(avx512 ${AVX512})
endif()
set(KERNELS ${KERNELS} PARENT_SCOPE)
