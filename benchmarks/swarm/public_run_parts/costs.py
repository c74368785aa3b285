"""Time the computing between a guest's sending a fragment and its next step on the result, with the product's code.

Everything runs at the preset's real size, on files in a real folder. The updates are random. Only the model's passes
are left out, because an aggregator runs them on a GPU: their stand-ins read the weights and return constants.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple, TypeVar
from unittest import mock

import numpy as np
from msgspec.structs import replace

from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.step import Floats
from spikemesh.lm.presets import Preset
from spikemesh.public.fragments import Fragment, split_model
from spikemesh.public.guest.sending import MAX_MOMENTUM, extract_signs
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.model import Losses, ScreeningModel
from spikemesh.public.screening.screening import Screening
from spikemesh.public.signs import GROUP_BYTES, HEADER, Selection, read_signs
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.ledger.chunks import MAX_AGGREGATOR_BYTES
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import ChangeFinder, Vector
from spikemesh.utils.files import scratch
from spikemesh.utils.files.scratch import Blob
from testbed.simulator.fixtures import GENESIS, make_update
from testbed.simulator.public_swarm import Costs

Result = TypeVar("Result")

CHANGE = 1e-3
"""The root mean square of the changes in a round."""

SMALL_COHORT = 10
LARGE_COHORT = 50
"""Two sizes tell the fixed cost of closing a cohort from the cost of each update."""


class RoundCosts(NamedTuple):
    """The seconds of each fragment of a round, and what the aggregator has written to temporary files meanwhile."""

    close_s: list[float]
    merge_s: list[float]
    publish_s: list[float]
    rebase_s: list[float]
    num_temporary_bytes: int


def measure_host_costs(preset: Preset, num_fragments: int, folder: Path) -> tuple[Costs, int]:
    """Measure this machine, without the model's passes. Temporary files go to `folder`.

    Returns:
        The mean seconds for a fragment, and an aggregator's bytes of temporary files in a round with `LARGE_COHORT`.
    """
    with Store.open(folder / "node") as store:
        run = _Run(preset, num_fragments, store)
        run.time_round(1)  # This fills the sum, which is cheaper to read and to change while it is zero.
        small = run.time_round(SMALL_COHORT)
        large = run.time_round(LARGE_COHORT)

    per_update_s = (fmean(large.close_s) - fmean(small.close_s)) / (LARGE_COHORT - SMALL_COHORT)
    costs = Costs(
        close_s=fmean(small.close_s) - SMALL_COHORT * per_update_s,  # This includes a share of averaging the gradient.
        close_s_per_update=per_update_s,
        merge_s=fmean(large.merge_s),
        publish_s=fmean(large.publish_s),
        rebase_s=fmean(large.rebase_s),
    )
    return costs, large.num_temporary_bytes


class _Run:
    """An aggregator's ledger and screening, and the weights of one guest."""

    def __init__(self, preset: Preset, num_fragments: int, store: Store) -> None:
        self._rng = np.random.default_rng(0)
        theta0 = self._rng.standard_normal(preset.family.num_parameters, np.float32)
        genesis = replace(GENESIS, tensors=tuple(preset.family.tensors), is_public=True, num_fragments=num_fragments)
        self._ledger = Ledger(store, genesis, compute_run_id(genesis), theta0)
        self._ledger.sums.pool.max_compressed_bytes = MAX_AGGREGATOR_BYTES  # As in its node.
        self._fragments = split_model(genesis.tensors, num_fragments)
        merged = self._ledger.materialize(self._ledger.replica.accumulator)
        self._outer = OuterOptimizer(theta0.copy(), preset.outer, merged=merged, scratch_folder=store.folder)
        self._changes = ChangeFinder()
        self._seqs = itertools.count(1)
        model = ScreeningModel(
            compute_gradient=self._compute_gradient,
            compare_losses=self._compare_losses,
            estimate_change=lambda _: CHANGE,
            round_tokens=1,
        )
        exponent = genesis.fixed_point_exponent
        self._screening = Screening(
            model, fragments=self._fragments, fixed_point_exponent=exponent, scratch_folder=store.folder
        )

    def time_round(self, num_updates: int) -> RoundCosts:
        ledger = self._ledger
        outer = self._outer
        outer.live[:] += CHANGE * self._rng.standard_normal(outer.num_coordinates, np.float32)
        costs = RoundCosts([], [], [], [], num_temporary_bytes=0)
        written_bytes = list[int]()
        keys = range(num_updates, 2 * num_updates)  # An established key of an earlier round would limit the others.
        for fragment in self._fragments:
            signs = _time(partial(extract_signs, outer, fragment.span, Selection(), MAX_MOMENTUM), costs.publish_s)
            cohort = [self._make_submitted(index, fragment, signs) for index in keys]
            with _count_temporary_writes(written_bytes):
                aggregate = _time(partial(self._close_cohort, cohort), costs.close_s)
                record, _ = make_update(0, next(self._seqs), delta=bytes(aggregate), run_id=ledger.run_id)
                merged = _time(partial(ledger.insert, [record], {record.body.delta_hash: aggregate}), costs.merge_s)
            assert merged
            _time(partial(outer.rebase, ledger.materialize(ledger.replica.accumulator)), costs.rebase_s)
        self._screening.end_round()
        return costs._replace(num_temporary_bytes=sum(written_bytes))

    def _make_submitted(self, index: int, fragment: Fragment, signs: Blob) -> Submitted:
        """Return an update with the scales of `signs`, and with random signs of which more than half are negative."""
        data = np.frombuffer(signs, np.uint8).copy()
        bits = data[HEADER.size :].reshape(-1, GROUP_BYTES)[:, 1:]
        bits[:] = self._rng.integers(0, 256, bits.shape, np.uint8)
        bits &= 0xFE  # The gradient is positive, so the update points downhill and is used.
        record, _ = make_update(index + 1, 1, invite=None)  # Screening reads only its key and its number.
        delta = read_signs(data.data, num_coordinates=fragment.num_coordinates)
        return Submitted(replace(record.body, fragment=fragment.index), delta, num_tokens=1)

    def _close_cohort(self, cohort: Sequence[Submitted]) -> Blob:
        """Return the aggregate of a cohort, all of whose updates must be used."""
        theta = self._ledger.materialize(self._ledger.replica.accumulator)
        closed = self._screening.close_cohort(cohort, theta, num_aggregators=1, progress=0.0)
        assert not any(closed.rejections), closed.rejections
        return closed.delta

    def _read_weights(self, theta: Vector) -> None:
        """Compute each changed tile of `theta` [A], as loading it onto a GPU does."""
        for span in self._changes.find_changed_tiles(theta):
            theta[span]
        self._changes.remember(theta)

    def _compute_gradient(self, theta: Vector) -> Floats:
        self._read_weights(theta)
        return np.ones(theta.shape, np.float32)

    def _compare_losses(self, thetas: Sequence[Vector]) -> list[Losses]:
        for theta in thetas:
            self._read_weights(theta)
        return [np.ones(4) for _ in thetas]


def _time(work: Callable[[], Result], times_s: list[float]) -> Result:
    """Return the result of `work`, and append its CPU time to `times_s`. Other processes hardly change that."""
    start_s = time.process_time()
    result = work()
    times_s.append(time.process_time() - start_s)
    return result


@contextlib.contextmanager
def _count_temporary_writes(sizes: list[int]) -> Iterator[None]:
    """Append the size of each write to a temporary file to `sizes`."""
    write_at = scratch.write_at

    def count_and_write(fd: int, offset: int, data: memoryview) -> None:
        sizes.append(len(data))
        write_at(fd, offset, data)

    with mock.patch.object(scratch, "write_at", count_and_write):
        yield
