"""Guard against performance regressions by counting instructions, which does not depend on machine speed or load.

Callgrind counts the AVX2 and generic kernels. It does not support AVX-512.
"""

from __future__ import annotations

import pytest

from testbed.machine import skip_unsupported
from tests.kernels.driver import native_driver, require_commands
from tests.kernels.implementations import COMPILED

# Compiling the kernels takes over a minute.
pytestmark = pytest.mark.long

TOLERANCE = 1.15
"""Allows for other compilers and versions of the C library."""

MEASURED: dict[str, tuple[float, float]] = {
    "combine_largest_f32": (19.528, 67.992),
    "combine_mean_f32": (5.005, 16.504),
    "combine_mean_f8": (30.152, 62.164),
    "combine_pair_bf16": (2.943, 9.880),
    "combine_pair_f32": (1.756, 5.880),
    "combine_sign_bf16": (10.171, 31.171),
    "combine_sum_f16": (5.713, 27.921),
    "combine_trimmed_f32": (11.403, 30.253),
    "conv_backward": (10.090, 19.581),
    "conv_forward": (7.139, 12.130),
    "copy_head_backward": (43630, 48497),
    "copy_head_forward": (25788, 29367),
    "decode_sections": (14.844, 31.809),
    "encode_positions": (37.328, 47.977),
    "runtime_float": (46390, 72127),
    "runtime_int4": (39600, 63482),
    "runtime_int8": (41522, 66347),
    "recurrence_backward": (5.718, 8.591),
    "recurrence_forward": (5.558, 7.429),
    "accumulate": (38.808, 46.111),
    "lif_backward_feature_major": (3.411, 8.351),
    "lif_backward_graded": (3.916, 9.862),
    "lif_backward_time_major": (3.597, 9.313),
    "lif_forward_feature_major": (1.241, 3.333),
    "lif_forward_graded": (2.529, 6.408),
    "lif_forward_time_major": (1.847, 4.476),
    "quantize": (39.907, 116),
    "scan": (8.503, 32.000),
    "select_largest": (9.843, 16.744),
    "measure_magnitudes": (8.063, 9.314),
    "encode_and_decode_sums": (23.131, 27.131),
}
"""Instructions per unit of work as (AVX2, generic), measured with GCC 12.2. The units are:

- lif, conv, recurrence: one neuron (or channel) and token. The `graded` cases are feature-major, and the other neurons
  send binary spikes
- copy_head: one token, with a full window and a vocabulary of 1,024
- runtime: one token, with a vocabulary of 1,024, 128 channels, 512 gated hidden neurons, 8 groups, 32 channels of
  memory and the copy head
- measure_magnitudes, select_largest, encode_and_decode_sums: one value
- quantize, encode_positions, decode_sections, accumulate: one sent value
- combine, scan: one coordinate of one input
"""


def _count_per_unit(instruction_set: str, name: str) -> float:
    if instruction_set != "generic" and instruction_set not in COMPILED:
        skip_unsupported(f"has no {instruction_set}")
    work, _ = native_driver().run(instruction_set, name)
    return native_driver().count_instructions(instruction_set, name) / work


@pytest.mark.parametrize("name", MEASURED)
def test_instructions_stay_within_bounds(name: str) -> None:
    require_commands("valgrind")
    avx2, generic = (_count_per_unit(instruction_set, name) for instruction_set in ("avx2", "generic"))
    bounds = [TOLERANCE * measured for measured in MEASURED[name]]
    assert avx2 <= bounds[0], f"{name} takes {avx2:.3f} instructions with AVX2, at most {bounds[0]:.3f} were expected"
    assert generic <= bounds[1], f"{name} takes {generic:.3f} instructions, at most {bounds[1]:.3f} were expected"
    assert avx2 < generic, f"{name} takes {avx2:.3f} instructions with AVX2, and {generic:.3f} without"


def test_every_kernel_is_counted() -> None:
    require_commands("valgrind")
    assert set(MEASURED) == set(native_driver().list_names("kernel"))
