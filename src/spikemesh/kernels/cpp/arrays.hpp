// Helpers shared by the Python bindings: array types, argument checks and running a kernel without the GIL.
#pragma once
#include <nanobind/nanobind.h>
#include <nanobind/ndarray.h>

#include <cfenv>
#include <cstdint>
#include <stdexcept>

#ifdef __MINGW32__
#include <xmmintrin.h>
#endif

namespace spikemesh {

namespace nb = nanobind;

// A read-only, contiguous, one-dimensional array.
template <class T>
using In = nb::ndarray<const T, nb::ndim<1>, nb::c_contig, nb::device::cpu>;

// An output array, written in place. Arrays of another dtype or layout are rejected. If they were accepted, nanobind
// would convert them to a temporary copy, and the caller would never see the result.
template <class T>
struct Out : nb::ndarray<T, nb::ndim<1>, nb::c_contig, nb::device::cpu> {
    using Array = nb::ndarray<T, nb::ndim<1>, nb::c_contig, nb::device::cpu>;
    Out() = default;
    explicit Out(const Array& array) : Array(array) {}
};

// Raises ValueError in Python if the condition is false.
inline void require(bool condition, const char* message) {
    if (!condition) throw std::invalid_argument(message);
}

// Runs `kernel` without the GIL and in the default floating-point environment (round to nearest, subnormals kept).
// Other code, such as torch.set_flush_denormal, may have changed the environment. Without the reset, results could
// differ between processes.
template <class Kernel>
void run_without_gil(const Kernel& kernel) {
    nb::gil_scoped_release release;
#ifdef __MINGW32__
    // MinGW's fesetenv changes only the x87 unit, and not the register that controls SSE and AVX.
    const unsigned saved_control = _mm_getcsr();
    _mm_setcsr(_MM_MASK_MASK);  // Mask all exceptions, and clear everything else.
    kernel();
    _mm_setcsr(saved_control);
#else
    std::fenv_t saved_env;
    std::fegetenv(&saved_env);
    std::fesetenv(FE_DFL_ENV);
    kernel();
    std::fesetenv(&saved_env);
#endif
}

}  // namespace spikemesh

// Converts a Python object to Out<T> with implicit conversions turned off.
template <class T>
struct nanobind::detail::type_caster<spikemesh::Out<T>> {
    using Plain = make_caster<typename spikemesh::Out<T>::Array>;
    NB_TYPE_CASTER(spikemesh::Out<T>, Plain::Name)

    bool from_python(handle source, uint32_t flags, cleanup_list* cleanup) noexcept {
        Plain plain;
        if (!plain.from_python(source, flags & ~static_cast<uint32_t>(cast_flags::convert), cleanup)) return false;
        value = Value(plain.value);
        return true;
    }
};
