"""Recognize a node whose code computes another model than the run's.

The *reference losses* are those of fixed tokens under fixed pseudo-random weights. `init` stores them in the genesis.
Unlike initial weights, which are often zero or tiny, these make every part of a model matter. A hash of the source
would refuse a changed comment, and miss a changed library. Importing this module does not import torch.

Shape letters: A is the number of parameters, S is `NUM_SEQUENCES` and L is `SEQ_LEN`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.errors import ModelMismatch, SpikemeshError, require_extras
from spikemesh.lm.family import Family, build_module
from spikemesh.lm.registry import (
    explain_errors,
    explain_other_code,
    load_family_file,
    read_family,
    remember_family_file,
)
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.coordinates import TensorSpec

if TYPE_CHECKING:
    from spikemesh.lm.train.step import DeviceModel

Floats = npt.NDArray[np.float32]

NUM_SEQUENCES = 8
SEQ_LEN = 16
NUM_DISTINCT_TOKENS = 8
"""A sequence repeats its tokens, so that a model's memory finds something."""

TOLERANCE = 1e-3
"""The difference of a token's loss that rounding to float32 explains, both in nats and relative to that loss."""
TERM_UNIT = 1e-3
"""Loss terms that are larger than this are compared by their ratio, and smaller ones by their difference."""
DEVICE_TOLERANCE = 0.2
"""The same for the mean loss on a GPU. In half precision, many neurons near their threshold fire differently."""


def _draw_bytes(name: str, size: int) -> npt.NDArray[np.uint8]:
    """A hash gives the same values everywhere. The generators of NumPy and torch may change between versions."""
    return np.frombuffer(blake3(name.encode()).digest(size), np.uint8)


def make_reference_weights(family: Family) -> Floats:
    """Return weights [A] under which signals keep a size of about 1."""
    return np.concatenate([_draw_weights(family, tensor).ravel() for tensor in family.tensors])


def _draw_weights(family: Family, tensor: TensorSpec) -> Floats:
    values = _draw_bytes(tensor.name, tensor.num_coordinates).astype(np.float32)
    values /= 255
    values -= 0.5
    sides = [side for side in tensor.shape if side > 1]
    if len(sides) < 2:  # Gains, thresholds and decays all make sense between 0.25 and 0.75.
        values /= 2
        values += 0.5
    elif tensor.shape[0] == family.vocab_size:  # An embedding does not add up its inputs.
        values *= 2
    else:
        values *= 6 / math.sqrt(sides[1])
    return values.reshape(tensor.shape)


def make_reference_tokens(family: Family) -> Tokens:
    """Return the sequences [S, L + 1]."""
    choices = _draw_bytes("tokens", NUM_SEQUENCES * (SEQ_LEN + 1)) % NUM_DISTINCT_TOKENS
    first_tokens = NUM_DISTINCT_TOKENS * np.arange(1, NUM_SEQUENCES + 1)
    tokens: Tokens = (choices.reshape(NUM_SEQUENCES, -1) + first_tokens[:, None]) % family.vocab_size
    return tokens


def make_reference_model(family: Family, plan: DevicePlan | None = None) -> DeviceModel:
    """Build a model with the reference weights, by default on the CPU in float32."""
    import torch

    from spikemesh.lm.train.step import DeviceModel

    module = build_module(family)
    for tensor in family.tensors:  # All weights at once would double the memory.
        module.get_parameter(tensor.name).detach().copy_(torch.from_numpy(_draw_weights(family, tensor)))
    return DeviceModel(family, module, plan or DevicePlan(micro_batch=NUM_SEQUENCES))


def compute_reference_losses(family: Family, plan: DevicePlan | None = None) -> Floats:
    """Return the losses that this machine's module for `family.shrink()` computes. See `measure_reference`."""
    with explain_errors(family.name):
        return measure_reference(make_reference_model(family.shrink(), plan))


def measure_reference(model: DeviceModel) -> Floats:
    """Return the cross-entropy [S, L] of each reference token in nats. A model with loss terms gets one more column."""
    tokens = make_reference_tokens(model.family)
    nats, terms = model.compute_objective(tokens)
    if not terms.any():
        return nats
    # Each sequence gets its own terms, so that a spike that rounding has flipped in one leaves the others alone.
    terms = np.array([model.compute_objective(row[None])[1] for row in tokens])
    # A term can be far smaller than `TOLERANCE`. On this logarithmic scale, another weight shows all the same.
    return np.hstack([nats, np.arcsinh(terms / TERM_UNIT)])


def losses_agree(losses: npt.ArrayLike, expected: npt.ArrayLike) -> bool:
    """Return whether two sets of losses agree in a whole sequence. Rounding may have flipped a spike in the others."""
    if np.size(losses) != np.size(expected):
        return False
    is_close = np.isclose(np.ravel(losses), np.ravel(expected), rtol=TOLERANCE, atol=TOLERANCE)
    return bool(is_close.reshape(NUM_SEQUENCES, -1).all(axis=1).any())


def check_reference(family: Family, genesis: Genesis) -> None:
    """Raise `ModelMismatch` unless this machine's module computes what that of the run's founder did."""
    require_extras("train", what="computing this model")
    if not losses_agree(compute_reference_losses(family), genesis.reference_losses):
        raise explain_other_code(family.name, "it computes another reference loss")


def make_file_check(path: Path) -> Callable[[Genesis], None]:
    """Load the file of `join --model`. Return a function that remembers it if it is a run's model, or else raises."""
    family_class = load_family_file(path)

    def check_and_remember(genesis: Genesis) -> None:
        if family_class.name != genesis.architecture:
            raise ModelMismatch(
                f"a model family is named after its file, and this run does not train {family_class.name!r}.",
                hint="Keep the name that the organizer gave the file. Without --model, `join` says if it needs one.",
            )
        check_reference(read_family(genesis, family_class), genesis)
        remember_family_file(path)

    return check_and_remember


def check_device(family: Family, train: TrainConfig, plan: DevicePlan) -> None:
    """Raise `SpikemeshError` if the plan uses a GPU that disagrees with the CPU. Call this in the training thread."""
    if plan.device == "cpu":
        return
    family.hooks.check_device(train, plan)
    loss = compute_reference_losses(family, plan).mean()
    expected = compute_reference_losses(family).mean()
    if not math.isclose(loss, expected, rel_tol=DEVICE_TOLERANCE):
        raise SpikemeshError(
            f"a test of the model gives the loss {loss:.3g} on {plan.device} in {plan.precision}, but {expected:.3g} "
            "on the CPU, so training there could harm the run's model.",
            hint="Try full precision (--set precision=fp32), or train on the CPU (--device cpu).",
        )
