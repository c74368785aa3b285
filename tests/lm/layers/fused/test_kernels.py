"""The Triton kernels without a GPU: their results and their traffic in the interpreter, and their compilation."""

from __future__ import annotations

import ast
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
import torch

from spikemesh.lm.layers.copy_head import compute_copy_head
from spikemesh.lm.layers.functional import list_lif_cases
from spikemesh.lm.layers.fused.check import draw, run_both_passes
from spikemesh.lm.layers.fused.copy_head import fused_copy_head
from spikemesh.lm.layers.fused.launch import launch
from spikemesh.lm.layers.fused.neurons import fused_lif
from spikemesh.lm.model.fused_check import Shape, iter_cases
from spikemesh.lm.tokenizer import END_OF_TEXT

pytestmark = pytest.mark.usefixtures("emulated_t4")

ROOT = Path(__file__).parents[4]
KERNELS = ROOT / "src/spikemesh/lm/layers/fused/kernels"
NUM_KERNELS = 13
LONG_SHAPES = [pytest.param(shape, marks=pytest.mark.long) for shape in (Shape(9, 8, 64), Shape(4, 2, 131))]


@pytest.mark.parametrize("shape", [Shape(1, 1, 3), Shape(2, 3, 5), *LONG_SHAPES], ids=str)
def test_kernels_match_the_plain_layers(shape: Shape) -> None:
    """A sequence can be shorter than the convolution, and sizes may or may not fill the last program."""
    for case in (*iter_cases(torch.float32, shape), *list_lif_cases(torch.float32, shape)):
        actual = run_both_passes(case.fused, case.inputs)
        expected = run_both_passes(case.plain, case.inputs)
        torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4, msg=lambda text, c=case: f"{c.name}: {text}")


@pytest.mark.parametrize("num_tokens", [6, 30])
def test_copy_head_matches_the_plain_one_where_documents_end(num_tokens: int) -> None:
    """Documents end before and among the steps, and the context is as short as the steps or longer than the window."""
    random = partial(draw, torch.Generator().manual_seed(0))
    choices = torch.tensor([7, 7, 7, 40_000, 40_000, END_OF_TEXT])  # One ID does not fit a signed 16-bit number.
    tokens = choices[torch.randint(len(choices), (num_tokens, 2), generator=torch.Generator().manual_seed(1))]
    factors = random(4).exp(), random(min(num_tokens, 12)).exp(), torch.tensor([0.75]), torch.tensor([0.5])
    inputs = random(6, 2, 40_001), tokens, *factors
    actual = run_both_passes(lambda *x: [fused_copy_head(*x)], inputs)
    expected = run_both_passes(lambda *x: [compute_copy_head(*x)], inputs)
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)


def test_empty_sequence_leaves_the_potentials_unchanged() -> None:
    (case, _) = list_lif_cases(torch.float32, (0, 3, 5))
    events, v, _, grad_v0, *others = run_both_passes(case.fused, case.inputs)
    assert events.shape == (0, 3, 5) and torch.equal(v, case.inputs[1]) and bool(grad_v0.any())
    assert not any(grad.any() for grad in others)


def test_lif_accepts_any_memory_format_and_a_broadcast_gradient() -> None:
    (case, _) = list_lif_cases(torch.float32, (4, 3, 5))
    x, *others = case.inputs
    x = x.permute(2, 0, 1).contiguous().permute(1, 2, 0).requires_grad_()
    gradients = [torch.autograd.grad(run(x, *others)[0].sum(), x) for run in (case.fused, case.plain)]
    torch.testing.assert_close(*gradients)


def test_a_current_that_overflowed_does_not_poison_the_potential() -> None:
    x = torch.tensor([torch.inf, 0.5]).view(2, 1, 1).half()
    events, v = fused_lif(x, torch.zeros(1, 1), torch.tensor([0.5]), torch.ones(1), 2.0, 1)
    assert events.flatten().tolist() == [1, 0] and float(v) == 0.5


def test_a_kernel_rejects_mixed_devices() -> None:
    with pytest.raises(RuntimeError, match="mixes the devices"):
        launch("neurons.forward", (1,), x=torch.ones(1), beta=torch.ones(1, device="meta"))


def find_aliased_loop_variables(function: ast.FunctionDef) -> set[str]:
    """Return the variables that a loop assigns, and that start as another name for an existing value."""
    loops = [node for node in ast.walk(function) if isinstance(node, ast.For | ast.While)]
    in_loops = {node for loop in loops for node in ast.walk(loop)}
    updated = {node.id for node in in_loops if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    aliases = set()
    for node in ast.walk(function):
        if not isinstance(node, ast.Assign) or node in in_loops:
            continue
        if isinstance(node.value, ast.Name) or len(node.targets) > 1:
            aliases.update(target.id for target in node.targets if isinstance(target, ast.Name))
    return aliases & updated


@pytest.mark.parametrize("path", sorted(KERNELS.glob("*.py")), ids=lambda path: path.stem)
def test_each_loop_variable_starts_with_a_value_of_its_own(path: Path) -> None:
    """Triton compiles `b = a` in a loop to nothing if both start as one value. Its interpreter does not show that."""
    for node in ast.parse(path.read_text()).body:
        if isinstance(node, ast.FunctionDef):
            assert not find_aliased_loop_variables(node), node.name


@pytest.mark.long
@pytest.mark.parametrize(("capability", "dtypes"), [(75, "float32 float16"), (80, "float32 float16 bfloat16")])
def test_kernels_compile_without_spills(tmp_path: Path, capability: int, dtypes: str) -> None:
    command = [sys.executable, "-m", "tests.lm.layers.fused.compile_kernels", str(capability), *dtypes.split()]
    environment = {**os.environ, "TRITON_CACHE_DIR": str(tmp_path)}
    result = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment, check=False)
    assert result.returncode == 0, result.stderr
    binaries = json.loads(result.stdout)

    assert len({binary["name"] for binary in binaries}) == NUM_KERNELS
    for binary in binaries:
        assert binary["spilled_bytes"] == 0, binary
        assert binary["is_compared"], f"the start-up comparison misses a version of {binary['name']}"
        if capability == 75 and binary["name"].startswith("neurons"):
            assert binary["registers"] <= 72, "these kernels need most of a T4's threads to hide the memory's latency"
