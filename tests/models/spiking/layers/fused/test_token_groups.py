"""The kernels of the neurons and the recurrence load their tokens in groups."""

from __future__ import annotations

from collections import defaultdict
from itertools import islice

import numpy as np
import pytest
import torch

from spikemesh.models.spiking.layers.functional import list_lif_cases
from spikemesh.models.spiking.layers.fused.check import Case, run_both_passes
from spikemesh.models.spiking.layers.fused.neurons import GROUP_SIZE
from spikemesh.models.spiking.model.fused_check import DEFAULT_SHAPE, Shape, iter_cases
from tests.support.ptx import Access, Instruction, emulate

pytestmark = pytest.mark.long

SECTOR_BYTES = 32


def list_recurrent_cases(dtype: torch.dtype, shape: Shape) -> list[Case]:
    """Return the cases of the input, the gated and the hidden neurons, and of the recurrence."""
    return list(islice(iter_cases(dtype, shape), 4))


@pytest.mark.usefixtures("emulated_t4")
def test_a_sequence_may_end_anywhere_in_a_group() -> None:
    for length in range(GROUP_SIZE + 1, 2 * GROUP_SIZE + 2):
        for case in list_recurrent_cases(torch.float32, Shape(length, 3, 5)):
            actual = run_both_passes(case.fused, case.inputs)
            expected = run_both_passes(case.plain, case.inputs)
            torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4, msg=f"{case.name}, {length} tokens")


def test_the_start_up_comparisons_have_a_full_and_a_partial_group() -> None:
    lif_lengths = [len(case.inputs[0]) for case in list_lif_cases(torch.float32)]
    for length in (DEFAULT_SHAPE.length, *lif_lengths):
        assert length > GROUP_SIZE and length % 2, "no even group size may divide it"


class LoadBursts:
    """Collects the bytes that the kernels load between two stores, and thus wait for together."""

    def __init__(self) -> None:
        self.bursts: list[dict[str, set[int]]] = [defaultdict(set)]

    def on_instruction(self, instruction: Instruction, active: np.ndarray) -> None:
        pass

    def on_global_access(
        self, argument: str, kind: Access, threads: np.ndarray, offsets: np.ndarray, num_bytes: int
    ) -> None:
        if kind is Access.LOAD:
            self.bursts[-1][argument].update((offsets[:, None] + np.arange(num_bytes)).flat)
        elif self.bursts[-1]:
            self.bursts.append(defaultdict(set))


def test_a_small_batch_loads_whole_sectors_at_once() -> None:
    """One token of a batch of 4 is a quarter of a sector. The norm's kernels, which also run, load whole tiles."""
    observer = LoadBursts()
    with emulate(75, observer):
        for case in list_recurrent_cases(torch.float16, Shape(2 * GROUP_SIZE, 4, 5)):
            run_both_passes(case.fused, case.inputs)
    for argument in ("x", "gate", "excess", "grad_events", "y", "grad_y"):
        loads = [burst[argument] for burst in observer.bursts if argument in burst]
        assert loads, argument
        for offsets in loads:
            assert len(offsets) == SECTOR_BYTES * len({offset // SECTOR_BYTES for offset in offsets}), argument
