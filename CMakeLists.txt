# Builds spikemesh.kernels._native, the extension module that holds all C++ kernels and the C runtime in runtime/. They
# are compiled once per instruction set, and the module selects one set at run time.
cmake_minimum_required(VERSION 3.18)
project(spikemesh_kernels LANGUAGES C CXX)

option(THIS_CPU_ONLY "Build quickly, with only the best instruction set of this CPU" OFF)

set(CMAKE_CXX_STANDARD 17)
if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

if(NOT TARGET Python::Module)  # The toolchain file for Windows defines it.
  find_package(Python 3.11 COMPONENTS Interpreter Development.Module ${SKBUILD_SABI_COMPONENT} REQUIRED)
endif()
find_package(nanobind CONFIG REQUIRED)

set(CPP src/spikemesh/kernels/cpp)
# The Python bindings: checkpoint merging, deltas and spiking networks.
# Most of their compile time goes into headers, which a unity build reads once for them and once for nanobind.
set(CMAKE_UNITY_BUILD ${THIS_CPU_ONLY})
set(CMAKE_UNITY_BUILD_BATCH_SIZE 0)
nanobind_add_module(_native NB_STATIC STABLE_ABI ${CPP}/module.cpp
  ${CPP}/merge/bind_combine.cpp
  ${CPP}/delta/bind_delta.cpp
  ${CPP}/spiking/bind_copy_head.cpp ${CPP}/spiking/bind_conv.cpp
  ${CPP}/spiking/bind_recurrence.cpp ${CPP}/spiking/bind_lif.cpp ${CPP}/spiking/bind_runtime.cpp)
set(CMAKE_UNITY_BUILD OFF)

add_subdirectory(${CPP} kernels)
foreach(kernels IN LISTS KERNELS)
  target_sources(_native PRIVATE $<TARGET_OBJECTS:${kernels}>)
endforeach()
target_compile_definitions(_native PRIVATE ${DISPATCH_DEFINITIONS})

install(TARGETS _native LIBRARY DESTINATION spikemesh/kernels)
if(MINGW)
  # mingw-w64's C runtime and threads library are linked in, and their licenses require this notice. GCC's do not.
  set(MINGW_LICENSE /usr/share/doc/mingw-w64-common/copyright CACHE FILEPATH "The copyright notices of mingw-w64")
  install(FILES ${MINGW_LICENSE} DESTINATION ${SKBUILD_METADATA_DIR}/licenses RENAME mingw-w64.LICENSE)
endif()
