"""Performance-critical loops over NumPy arrays, written in C++ and bound with nanobind.

- `merge` merges checkpoint tensors with exact arithmetic, rounding each result only once.
- `delta` selects, quantizes, encodes and sums the sparse weight updates that training nodes exchange.
- `spiking` trains spiking networks. The compiled module also holds the C runtime, which `models.spiking.inference`
  calls.

The kernels do not depend on torch, and run only on a CPU. `spikemesh.models.spiking.layers` has torch versions of the
training kernels for other devices. The tests compare each kernel with an independent implementation.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
