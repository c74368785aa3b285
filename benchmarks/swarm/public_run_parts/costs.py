"""Time the computing between the end of a guest's round and its next step on the result, with the product's code.

Everything runs at the preset's real size, on files in a real folder. The updates are random. Only the model's passes
are left out, because an aggregator runs them on a GPU: their stand-ins read the weights and return constants.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np
from msgspec.structs import replace

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.step import Floats
from spikemesh.diloco.rounds.saved_state import SavedStates
from spikemesh.lm.presets import Preset
from spikemesh.public.guest.rounds import extract_signs
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.model import Losses, ScreeningModel
from spikemesh.public.screening.screening import Screening
from spikemesh.public.signs import GROUP_BYTES, HEADER, read_signs
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import Vector, iter_tiles
from spikemesh.utils.files.scratch import Blob
from testbed.simulator.fixtures import GENESIS, make_update
from testbed.simulator.public_swarm import Costs

Result = TypeVar("Result")

CHANGE = 1e-3
"""The root mean square of the changes in a round."""

COHORT_SIZES = (10, 50)
"""Two cohorts tell the fixed cost of closing from the cost of each update."""


def measure_host_costs(preset: Preset, folder: Path) -> Costs:
    """Return the seconds that this machine takes, without the model's passes. Temporary files go to `folder`."""
    size = preset.family.num_parameters
    rng = np.random.default_rng(0)
    theta0 = rng.standard_normal(size, np.float32)
    genesis = replace(GENESIS, tensors=tuple(preset.family.tensors))
    outer = OuterOptimizer(theta0.copy(), preset.outer, scratch_folder=folder)
    outer.live[:] += CHANGE * rng.standard_normal(size, np.float32)
    publish_s, signs = _time(partial(_publish, outer, folder))

    with Store.open(folder / "node") as store:
        ledger = Ledger(store, genesis, compute_run_id(genesis), theta0)
        closing_times_s = []
        # The first round fills the sum, which is cheaper to read and to change while it is zero.
        for seq, num_updates in enumerate((1, *COHORT_SIZES), start=1):
            cohort = [_make_submitted(index, signs, size, rng) for index in range(num_updates)]
            close_s, aggregate = _time(partial(_close_cohort, ledger, cohort, rng))
            closing_times_s.append(close_s)
            record, _ = make_update(0, seq, delta=bytes(aggregate), run_id=ledger.run_id)
            merge_s, merged = _time(partial(ledger.insert, [record], {record.body.delta_hash: aggregate}))
            assert merged
            rebase_s, _ = _time(partial(outer.rebase, ledger.materialize(ledger.replica.accumulator)))

    _, small_s, large_s = closing_times_s
    small, large = COHORT_SIZES
    per_update_s = (large_s - small_s) / (large - small)
    return Costs(
        close_s=small_s - small * per_update_s,
        close_s_per_update=per_update_s,
        merge_s=merge_s,
        publish_s=publish_s,
        rebase_s=rebase_s,
    )


def _time(work: Callable[[], Result]) -> tuple[float, Result]:
    start_s = time.perf_counter()
    result = work()
    return time.perf_counter() - start_s, result


def _publish(outer: OuterOptimizer, folder: Path) -> Blob:
    """Take a guest's signs, and save its state. The weights stand in for the two moments of AdamW."""
    signs = extract_signs(outer, num_workers=COHORT_SIZES[-1])
    state = {**outer.state(), "first_moment": outer.merged, "second_moment": outer.merged}
    SavedStates(folder, rollback_id=0).save(1, state, keep=0)
    return signs


def _make_submitted(index: int, signs: Blob, size: int, rng: np.random.Generator) -> Submitted:
    """Return an update with the scales of `signs`, and with random signs of which more than half are negative."""
    data = np.frombuffer(signs, np.uint8).copy()
    bits = data[HEADER.size :].reshape(-1, GROUP_BYTES)[:, 1:]
    bits[:] = rng.integers(0, 256, bits.shape, np.uint8)
    bits &= 0xFE  # The gradient is positive, so the update points downhill and is used.
    record, _ = make_update(index + 1, 1, invite=None)  # Screening reads only its key and its number.
    return Submitted(record.body, read_signs(data.data, num_coordinates=size), num_tokens=1)


def _close_cohort(ledger: Ledger, cohort: Sequence[Submitted], rng: np.random.Generator) -> Blob:
    """Return the aggregate of a cohort, all of whose updates must be used."""
    model = ScreeningModel(
        compute_gradient=_compute_gradient,
        compare_losses=_compare_losses,
        estimate_change=lambda _: CHANGE,
        round_tokens=1,
    )
    screening = Screening(
        model,
        tensors=ledger.genesis.tensors,
        fixed_point_exponent=ledger.genesis.fixed_point_exponent,
        rng=rng,
        scratch_folder=ledger.store.folder,
    )
    theta = ledger.materialize(ledger.replica.accumulator)
    closed = screening.close_cohort(cohort, theta, num_aggregators=1, now_s=0.0, progress=0.0, max_tokens=math.inf)
    assert not any(closed.rejections), closed.rejections
    return closed.delta


def _read_weights(theta: Vector) -> None:
    """Compute each tile of `theta` [A], as loading it onto a GPU does."""
    for span in iter_tiles(theta.shape[0]):
        theta[span]


def _compute_gradient(theta: Vector) -> Floats:
    _read_weights(theta)
    return np.ones(theta.shape, np.float32)


def _compare_losses(thetas: Sequence[Vector]) -> list[Losses]:
    for theta in thetas:
        _read_weights(theta)
    return [np.ones(4) for _ in thetas]
