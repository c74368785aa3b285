"""Test the generic kernels on ARM (as on a Raspberry Pi or a Mac) by cross-compiling them and running them in qemu.

Merging, deltas and the C runtime must be bit-identical to the host. The neuron and convolution kernels may fuse
multiply-adds, and must match within the tolerance of the other tests.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from tests.kernels.driver import aarch64_driver, native_driver

pytestmark = pytest.mark.long
"""These tests recompile all kernels, which takes two minutes."""

SET = "generic"
NOT_EXACT = ("conv_", "lif_")


@pytest.mark.arm
def test_arm_has_the_same_kernels() -> None:
    assert aarch64_driver().list_names("set") == [SET]
    assert aarch64_driver().list_names("kernel") == native_driver().list_names("kernel")


@pytest.mark.arm
def test_arm_results_match_the_host() -> None:
    for kernel in native_driver().list_names("kernel"):
        (work, host) = native_driver().run(SET, kernel)
        (arm_work, arm) = aarch64_driver().run(SET, kernel)
        assert work == arm_work and host.keys() == arm.keys() and host
        for name, values in host.items():
            _compare(f"{kernel}: {name}", values, arm[name], exact=not kernel.startswith(NOT_EXACT))


def _compare(label: str, host: npt.NDArray[Any], arm: npt.NDArray[Any], *, exact: bool) -> None:
    assert host.any() and np.isfinite(host).all(), label
    if exact:
        assert np.array_equal(arm, host), label
    else:
        np.testing.assert_allclose(arm, host, rtol=2e-5, atol=2e-6 * np.abs(host).max(), err_msg=label)
