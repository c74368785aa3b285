"""The kernels, as Triton compiles them for each GPU, compute in the PTX emulator what the plain layers do."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from spikemesh.lm.presets import load_preset
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train.losses import cross_entropy
from spikemesh.models.spiking.layers.copy_head import compute_copy_head
from spikemesh.models.spiking.layers.functional import list_lif_cases
from spikemesh.models.spiking.layers.fused.check import Case, draw, find_problem, run_both_passes
from spikemesh.models.spiking.layers.fused.loss import fused_loss
from spikemesh.models.spiking.layers.fused.neurons import fused_lif
from spikemesh.models.spiking.layers.fused.recurrence import fused_recurrence
from spikemesh.models.spiking.model.fused_check import Shape
from tests.models.spiking.layers.fused.targets import T4_FP32, TARGETS, Target, list_cases
from tests.support.ptx import emulate

pytestmark = pytest.mark.long

AWKWARD_SHAPES = [Shape(1, 1, 3), Shape(2, 3, 5), Shape(9, 8, 64), Shape(7, 2, 131)]
"""A sequence can be shorter than the convolution or an unrolled loop, and the last program may or may not be full."""


def assert_matches(case: Case, target: Target) -> None:
    """Compare the outputs and the gradients, allowing for the rounding errors of the target's dtype."""
    with emulate(target.capability):
        actual = run_both_passes(case.fused, case.inputs)
    expected = run_both_passes(case.plain, [x.float() if x.is_floating_point() else x for x in case.inputs])
    for index, (one, other) in enumerate(zip(actual, expected, strict=True)):
        largest = float(other.abs().max()) if other.numel() else 0.0
        # The error of a sum depends on the size of its terms, and not on that of the result.
        atol = 1e-4 if target.dtype == torch.float32 else 2 * torch.finfo(target.dtype).eps * max(1.0, largest)
        label = f"{case.name}, result {index}: {{}}"
        torch.testing.assert_close(one, other, rtol=1e-4, atol=atol, check_dtype=False, msg=label.format)


def has_rounded_potentials(case: Case) -> bool:
    """The input, gated and hidden neurons have a norm. The arithmetic of the other neurons' cases is exact."""
    return case.name.endswith("neurons")


def avoid_ties(case: Case) -> Case:
    """Move thresholds until no event depends on a rounding error. Among many potentials, a few always do."""
    *others, threshold, v = (x.float() for x in case.inputs)
    while True:
        lower, higher = (case.plain(*others, threshold + shift, v)[-3] for shift in (-5e-6, 5e-6))
        is_close = (lower != higher).flatten(1).any(1).roll(-1)  # These neurons write their events one row down.
        if not is_close.any():
            return case._replace(inputs=(*case.inputs[:-2], threshold, v))
        threshold = threshold + 1e-3 * is_close


@pytest.mark.parametrize("target", TARGETS, ids=str)
def test_the_comparison_at_startup_passes(target: Target) -> None:
    with emulate(target.capability):
        assert find_problem(partial(list_cases, target.dtype), torch.device("cpu"), target.dtype) is None


@pytest.mark.parametrize("shape", AWKWARD_SHAPES, ids=lambda shape: "x".join(map(str, shape)))
@pytest.mark.parametrize("target", TARGETS, ids=str)
def test_kernels_match_the_plain_layers(target: Target, shape: Shape) -> None:
    for case in list_cases(target.dtype, shape):
        assert_matches(avoid_ties(case) if has_rounded_potentials(case) else case, target)


@pytest.mark.parametrize("size", ["width", "strides"])
def test_neurons_match_the_plain_layers_at_the_size_of_a_preset(size: str) -> None:
    """A whole layer would take too long. Its strides depend on the number of tokens, but not on that of neurons."""
    family, train_config, _ = load_preset("sparse-1b")
    config = family.config
    shape = Shape(2, 16, config.d_model) if size == "width" else Shape(train_config.seq_len, 16, 20)
    cases = [case for case in list_cases(torch.float32, shape) if has_rounded_potentials(case)]
    assert cases
    for case in cases:
        assert_matches(avoid_ties(case), T4_FP32)


@pytest.mark.parametrize("num_tokens", [6, 30])
@pytest.mark.usefixtures("emulated_t4")
def test_copy_head_matches_the_plain_one_where_documents_end(num_tokens: int) -> None:
    """Documents end before and among the steps, and the context is as short as the steps or longer than the window."""
    random = partial(draw, torch.Generator().manual_seed(0))
    choices = torch.tensor([7, 7, 7, 40_000, 40_000, END_OF_TEXT])  # One ID does not fit a signed 16-bit number.
    tokens = choices[torch.randint(len(choices), (num_tokens, 2), generator=torch.Generator().manual_seed(1))]
    factors = random(4).exp(), random(min(num_tokens, 12)).exp(), torch.tensor([0.75]), torch.tensor([0.5])
    inputs = random(6, 2, 40_001), tokens[:6], tokens, *factors
    actual = run_both_passes(lambda *x: [fused_loss(*x)], inputs)
    expected = run_both_passes(lambda x, targets, *rest: [cross_entropy(compute_copy_head(x, *rest), targets)], inputs)
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.usefixtures("emulated_t4")
def test_empty_sequence_leaves_the_potentials_unchanged() -> None:
    (case, _) = list_lif_cases(torch.float32, (0, 3, 5))
    events, v, _, grad_v0, *others = run_both_passes(case.fused, case.inputs)
    assert events.shape == (0, 3, 5) and torch.equal(v, case.inputs[1]) and bool(grad_v0.any())
    assert not any(grad.any() for grad in others)


@pytest.mark.usefixtures("emulated_t4")
def test_lif_accepts_any_memory_format_and_a_broadcast_gradient() -> None:
    (case, _) = list_lif_cases(torch.float32, (4, 3, 5))
    x, *others = case.inputs
    x = x.permute(2, 0, 1).contiguous().permute(1, 2, 0).requires_grad_()
    gradients = [torch.autograd.grad(run(x, *others)[0].sum(), x) for run in (case.fused, case.plain)]
    torch.testing.assert_close(*gradients)


@pytest.mark.usefixtures("emulated_t4")
def test_a_current_that_overflowed_does_not_poison_the_potential() -> None:
    x = torch.tensor([torch.inf, 0.5]).view(2, 1, 1).half()
    events, v = fused_lif(x, torch.zeros(1, 1), torch.tensor([0.5]), torch.ones(1), 2.0, 1)
    assert events.flatten().tolist() == [1, 0] and float(v) == 0.5


@pytest.mark.usefixtures("emulated_t4")
def test_a_slow_channel_of_the_recurrence_decays_in_half_precision() -> None:
    """One step changes the state by less than float16 resolves."""
    length = 64
    bias = torch.tensor([9.0])
    y, state = fused_recurrence(torch.zeros(2, length, 1).half(), bias, torch.ones(1, 1))
    assert float(state) == pytest.approx(float(bias.sigmoid()) ** length, abs=1e-4)
    assert torch.equal(y[:, -1], state.half())


@pytest.mark.usefixtures("emulated_t4")
def test_gates_that_overflowed_keep_or_replace_the_state() -> None:
    inputs = torch.tensor([[2, 3], [torch.inf, -torch.inf]]).view(2, 2, 1).half()
    y, *others = run_both_passes(fused_recurrence, (inputs, torch.zeros(1), torch.ones(1, 1)))
    assert y.flatten().tolist() == [1, 3]
    assert all(values.isfinite().all() for values in others)


def test_new_tensors_are_poisoned_only_during_an_emulation() -> None:
    with emulate(75):
        assert torch.empty(3).isnan().all()
    assert not torch.are_deterministic_algorithms_enabled()
