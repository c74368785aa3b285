# Cross-compiles the kernels for 64-bit Windows with mingw-w64. They use GCC's vector extensions, which MSVC lacks.
# The environment variable WINDOWS_PYTHON names the folder of a Python 3.12 for Windows. See `make wheel-windows`.
set(CMAKE_SYSTEM_NAME Windows)
set(CMAKE_SYSTEM_PROCESSOR AMD64)
# Only the "posix" variants have std::thread.
set(CMAKE_C_COMPILER x86_64-w64-mingw32-gcc-posix)
set(CMAKE_CXX_COMPILER x86_64-w64-mingw32-g++-posix)

# On Windows, GCC aligns the stack to 16 bytes but spills AVX registers as if it were 32 (GCC bug 54412).
set(CMAKE_C_FLAGS_INIT "-Wa,-muse-unaligned-vector-move")
set(CMAKE_CXX_FLAGS_INIT "${CMAKE_C_FLAGS_INIT}")
# Windows does not have the DLLs of GCC's runtime.
set(CMAKE_MODULE_LINKER_FLAGS_INIT -static)

# find_package(Python) would have to run python.exe, so this defines what nanobind needs from it.
set(Python_INTERPRETER_ID Python)
set(Python_VERSION 3.12)
set(Python_INCLUDE_DIRS "$ENV{WINDOWS_PYTHON}/include")
set(SKBUILD_SOABI cp312-win_amd64)
set(SKBUILD_SOSABI "")
if(NOT TARGET Python::Module)  # CMake reads this file more than once.
  add_executable(Python::Interpreter IMPORTED)
  add_library(Python::Module INTERFACE IMPORTED)
  add_library(Python::SABIModule INTERFACE IMPORTED)
  target_link_libraries(Python::SABIModule INTERFACE "$ENV{WINDOWS_PYTHON}/libs/python3.lib")
endif()
