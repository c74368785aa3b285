"""Remote increments never overwrite local progress; what is published is what was sent; resume is bit for bit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from spikemesh.codec import decode_delta, read_tensor_file, write_tensors
from spikemesh.errors import InvalidData
from spikemesh.models import dense_tensors
from spikemesh.snn import MaskedLinear, SparseLinear, prefers_sparse
from spikemesh.train import Bytes, Trainer, TrainConfig, StepStatistics, held_out_windows, loss_on

Make = Callable[..., Trainer]


def live(learner: Trainer) -> np.ndarray:
    return learner.author.layout.flatten(learner.model)


def saved(learner: Trainer) -> dict[str, np.ndarray]:
    """Its state, as a file brings it back."""
    return read_tensor_file(write_tensors(learner.state()))


def increment(learner: Trainer, seed: int) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return (rng.standard_normal(learner.author.layout.num_coordinates) * 0.01).astype(np.float32)


def test_absorb_adds_to_live_and_base(make_learner: Make) -> None:
    learner = make_learner()
    learner.train(2, 0.1)
    progress = live(learner) - learner.author.base
    assert np.count_nonzero(progress) > len(progress) // 2
    theta = learner.author.base + increment(learner, 1)
    learner.rebase(theta)
    assert np.array_equal(learner.author.base, theta)
    np.testing.assert_allclose(live(learner) - theta, progress, atol=1e-6)


def test_poll_absorbs_between_steps_and_the_step_sees_it(make_learner: Make) -> None:
    learner, alone = make_learner(), make_learner()
    theta = learner.author.base + increment(learner, 2)
    answers = iter([None, theta, None])
    losses: list[StepStatistics] = []
    learner.train(3, 0.1, lambda: next(answers), losses.append)
    by_itself: list[StepStatistics] = []
    alone.train(3, 0.1, None, by_itself.append)
    assert losses[0].loss == by_itself[0].loss and losses[1].loss != by_itself[1].loss
    assert [s.step for s in losses] == [1, 2, 3]
    assert all(0 < s.spike_rate < 1 and s.num_tokens == 4 * 32 for s in losses)
    assert np.array_equal(learner.author.base, theta)


def test_extract_publishes_the_progress_and_rewinds(make_learner: Make, recipe: TrainConfig) -> None:
    learner = make_learner()
    losses: list[StepStatistics] = []
    learner.train(3, 0.1, None, losses.append)
    base, progress = learner.author.base.copy(), live(learner) - learner.author.base
    update = learner.compute_update(num_authors=4)
    assert np.array_equal(live(learner), base), "the own contribution comes back through the merge"
    assert (update.num_tokens, update.weight) == (3 * 4 * 32, 1024)
    delta = decode_delta(update.delta, num_coordinates=len(base))
    assert len(delta.indices) == update.num_sent == -(-len(base) // 4)
    tensors = learner.author.layout.tensors
    rates = np.repeat([2.0 if t.name == "embedding" else 1.0 for t in tensors], [t.num_coordinates for t in tensors])
    moved = np.abs(progress) / rates
    assert moved[delta.indices].min() >= np.sort(moved)[-update.num_sent], "what moved most by its own learning rate"
    sent = delta.values(-26)
    error = np.linalg.norm(sent - progress[delta.indices]) / np.linalg.norm(progress[delta.indices])
    assert error < 0.1
    with pytest.raises(ValueError, match="call train first"):
        learner.compute_update(num_authors=4)


def test_in_its_first_round_a_learner_expects_company(make_learner: Make, recipe: TrainConfig) -> None:
    learners = [make_learner(recipe=replace(recipe, **{name: 0.5})) for name in ("beta1", "shared_beta1")]
    for learner in learners:
        learner.train(3, 0.0)
    assert learners[0].compute_update(4).delta == learners[1].compute_update(4).delta


@pytest.mark.parametrize("setting", ["shared_beta1", "trend_gain"])
@pytest.mark.parametrize(("num_authors", "is_alone"), [(1, False), (4, True), (4, False)])
def test_settings_for_company_count_there_only_and_outlast_a_stop(
    make_learner: Make, recipe: TrainConfig, setting: str, num_authors: int, is_alone: bool
) -> None:
    def later_delta(*, stops: bool = False, **settings: float) -> bytes:
        first = make_learner(recipe=replace(recipe, momentum=0.0))
        first.train(1, 0.4)
        first.compute_update(num_authors, is_alone=is_alone)
        learner = make_learner(recipe=replace(first.recipe, **settings))
        learner.load_state(saved(first))
        for progress in (0.5, 0.6):
            for _ in range(2):
                learner.train(1, progress)
                if stops:
                    state, learner = saved(learner), make_learner(recipe=learner.recipe)
                    learner.load_state(state)
            update = learner.compute_update(num_authors, is_alone=is_alone)
        return update.delta

    with_it = later_delta(**{setting: 0.7})
    assert (with_it == later_delta()) == (num_authors == 1 or is_alone)
    assert with_it == later_delta(stops=True, **{setting: 0.7})


@pytest.mark.parametrize("sparse", [True, False])
def test_state_continues_bit_for_bit(make_learner: Make, sparse: bool) -> None:
    first = make_learner(sparse=sparse)
    first.train(3, 0.0)
    first.compute_update(2)
    first.rebase(first.author.base + increment(first, 3))
    first.train(2, 0.25)  # mid-round: live and base differ
    state = saved(first)
    again = make_learner(sparse=sparse)
    again.load_state(state)
    for learner in (first, again):
        learner.train(2, 0.4)
    updates = first.compute_update(2), again.compute_update(2)
    assert updates[0] == updates[1]
    for learner in (first, again):
        learner.train(1, 0.6)
    ours, theirs = saved(first), saved(again)
    assert {k: v.tobytes() for k, v in ours.items()} == {k: v.tobytes() for k, v in theirs.items()}


@pytest.mark.parametrize("sparse", [True, False])
def test_a_folder_may_change_its_form(make_learner: Make, sparse: bool) -> None:
    """What a volunteer keeps and publishes does not say whether its weights are masked or synapses only."""
    first, second = make_learner(sparse=sparse), make_learner(sparse=not sparse)
    first.train(3, 0.1)
    second.load_state(saved(first))
    ours, theirs = saved(first), saved(second)
    assert {name: array.tobytes() for name, array in ours.items()} == {n: a.tobytes() for n, a in theirs.items()}
    losses: list[StepStatistics] = []
    for learner in (first, second):
        learner.train(3, 0.2, None, losses.append)
    assert first.compute_update(2).num_sent == second.compute_update(2).num_sent
    assert [s.loss for s in losses[:3]] == pytest.approx([s.loss for s in losses[3:]], abs=1e-3)


def test_the_form_is_what_is_faster_here(make_learner: Make) -> None:
    kind = SparseLinear if prefers_sparse() else MaskedLinear
    assert isinstance(make_learner().model.head, kind)


def test_the_merged_weights_are_judged_and_nothing_changes(make_learner: Make, text: Bytes) -> None:
    judging, other = make_learner(held_out=text), make_learner()
    windows = held_out_windows(text, num_bytes=4 * 32, num_tokens=32)
    assert other.evaluate() is None
    for _ in range(2):
        assert judging.evaluate() == loss_on(other.model, windows)
        for learner in (judging, other):
            learner.train(2, 0.0)
            learner.compute_update(1)
    np.testing.assert_array_equal(saved(judging)["momentum"], saved(other)["momentum"])


def test_another_runs_state_is_refused(make_learner: Make) -> None:
    learner = make_learner()
    state = saved(learner)
    for attack in (
        {},
        state | {"live": state["live"][:-1]},
        state | {"live": state["live"].astype(np.float64)},
        state | {"steps": np.array([-1, 0])},
        state | {"base": np.full_like(state["base"], np.nan)},
    ):
        with pytest.raises(InvalidData):
            learner.load_state(attack)


@pytest.mark.parametrize("sparse", [True, False])
def test_masked_weights_stay_zero_through_rounds_and_merging(make_learner: Make, sparse: bool) -> None:
    volunteers = [make_learner(seed, sparse=sparse) for seed in (1, 2)]
    theta = volunteers[0].author.base.copy()
    for number in range(3):
        for learner in volunteers:
            learner.train(2, number / 4)
            update = learner.compute_update(2)
            delta = decode_delta(update.delta, num_coordinates=len(theta))
            theta[delta.indices] += np.float32(update.weight / 4096) * delta.values(-26)
        for learner in volunteers:
            learner.rebase(theta)
    for learner in volunteers:
        full = dense_tensors(learner.model)
        for name, layer in learner.model.named_modules():
            if isinstance(layer, MaskedLinear | SparseLinear):
                assert not full[f"{name}.weight"][~layer.mask.numpy()].any()
        assert np.array_equal(live(learner), theta)


def test_training_lowers_the_loss(make_learner: Make) -> None:
    learner = make_learner()
    losses: list[StepStatistics] = []
    learner.train(44, 0.1, None, losses.append)
    assert np.mean([s.loss for s in losses[-5:]]) < losses[0].loss - 1.5
