"""Refuse a module that workers could not train together, before a run is created.

Nodes share only the parameters, so a prediction must follow from those and from the earlier tokens of its text. The
checks observe what the module computes with the reference weights. They catch mistakes, and prove nothing.

Shape letters: B is the batch size, L the sequence length and V the vocabulary's size.
"""

from __future__ import annotations

import logging
import math
import re
from collections import Counter
from dataclasses import replace
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import ModelMismatch
from spikemesh.lm.causality import check_causality
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.family import Family, build_module, has_own_optimizers
from spikemesh.lm.reference import (
    NUM_SEQUENCES,
    SEQ_LEN,
    Floats,
    losses_agree,
    make_reference_model,
    make_reference_tokens,
    measure_reference,
)
from spikemesh.lm.registry import BUILT_IN, DEFAULT_FAMILY, explain_errors
from spikemesh.lm.train.config import DevicePlan, TrainConfig
from spikemesh.lm.train.losses import compute_losses
from spikemesh.lm.train.modules import reset_rows, seeded
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep

NUM_TRIAL_STEPS = 4


@lru_cache(1)  # `init` asks before it samples the dataset, and `create_run` asks again.
def check_family(family: Family, train: TrainConfig) -> None:
    """Raise `ModelMismatch` if the family's module cannot work in a run."""
    if train.tbptt_sequences > 1 and not family.is_recurrent:
        raise ModelMismatch("this model has no recurrent state to carry, so train.tbptt_sequences must be 1.")
    with explain_errors(family.name):
        small = family.shrink()
        if not small.tensors:
            raise ModelMismatch("the module has no parameters to train.")
        _check_shared_memory(small)
        expected = _check_module(small, train)
        with seeded(1):  # The first module is gone by now, which matters for a large model.
            other = make_reference_model(small)
        if not losses_agree(measure_reference(other), expected):
            raise ModelMismatch(
                "the module has random tensors besides its parameters, so each node would build another model.",
                hint="Draw them with generator=torch.Generator().manual_seed(0).",
            )
        if family.name not in BUILT_IN:
            check_causality(other, train.batch_size, train.seq_len)
        if family.name != DEFAULT_FAMILY:
            _check_lr_options(family, train)


def _check_module(family: Family, train: TrainConfig) -> Floats:
    """Run the checks that need only short sequences. Return the reference losses."""
    with seeded(0):
        model = make_reference_model(family)
    tokens = torch.from_numpy(make_reference_tokens(family))
    if family.name not in BUILT_IN:
        _check_sizes(family, model, max(SEQ_LEN, train.seq_len))
    _check_types(model, tokens[:, :-1])
    _check_hidden_state(model, tokens)
    _check_terms(model, tokens)
    for is_training in (False, True):
        check_causality(model, NUM_SEQUENCES, SEQ_LEN, is_training=is_training)
    if family.is_recurrent:
        with explain_errors(family.name, "Each tensor of the state needs the batch as its first axis."):
            _check_recurrence(model, tokens)
    losses = measure_reference(model)
    model.backward(Batch(tokens))
    if family.name not in BUILT_IN:
        _warn_of_missing_gradients(model)
        _check_checkpointing(model, tokens)
    model.backward(Batch(tokens[:1, :2]))  # Micro-batches and prompts have any size.
    if has_own_optimizers(family):
        _check_optimizers(model, train)
    return losses


def _check_shared_memory(family: Family) -> None:
    """Refuse two tensors that overlap in memory, as after `head.weight.data = embedding.weight.data`."""
    module = build_module(family)
    parameters = [(name, values.detach()) for name, values in module.named_parameters() if values.numel()]
    # Disjoint slices of one storage are harmless, so write to each parameter and see which others change.
    for number, (_, values) in enumerate(parameters):
        values.fill_(number)
    owners = {values.untyped_storage().data_ptr(): name for name, values in parameters}
    pairs = []
    for number, (name, values) in enumerate(parameters):
        if values.dtype == torch.float32 and (last_writer := int(values.max())) != number:
            pairs.append((name, parameters[last_writer][0]))
    for name, buffer in module.named_buffers():
        if buffer.layout == torch.strided and (owner := owners.get(buffer.untyped_storage().data_ptr())):
            pairs.append((name, owner))
    if pairs:
        raise ModelMismatch(
            f"{' and '.join(pairs[0])} are two tensors that share their memory. Moving the module to a GPU would "
            "separate them, so nodes would train different models.",
            hint="To tie weights, assign the parameter itself, without `.data`: head.weight = embedding.weight.",
        )


def _check_terms(model: DeviceModel, tokens: Tensor) -> None:
    """Check the terms that the module adds to its loss."""
    with seeded(0):
        trained = compute_losses(model.family.prepare(model.module, model.plan), tokens[:1]).terms
    with model.evaluating() as forward:
        once = compute_losses(forward, tokens[:4]).terms if trained else {}
        twice = compute_losses(forward, tokens[:4].repeat(2, 1)).terms
    if trained.keys() != twice.keys():
        raise ModelMismatch(
            f"the module's loss terms are {list(trained)} in training mode, but {list(twice)} in evaluation mode.",
            hint="Return the same terms in both modes. An aggregator needs them to judge its guests' updates.",
        )
    for name, term in trained.items():
        if not re.fullmatch("[a-z][a-z0-9_]*", str(name)):
            raise ModelMismatch(f"the loss term {name!r} becomes a metric, so it needs a name in snake case.")
        if not term.isfinite():
            raise ModelMismatch(f"the loss term {name!r} is not finite for a micro-batch of one sequence.")
        if not math.isclose(once[name], twice[name], rel_tol=0.2, abs_tol=1e-6):
            raise ModelMismatch(
                f"the loss term {name!r} changes from {once[name]:.3g} to {twice[name]:.3g} if each sequence is "
                "repeated, so its weight would depend on a worker's micro-batch.",
                hint="Take the mean over the batch instead of the sum, and keep nothing from earlier calls.",
            )
        if term != 0 and not term.requires_grad:
            raise ModelMismatch(
                f"the loss term {name!r} has no gradient, so it cannot be trained.",
                hint="Compute it without `detach` or `item`. To show a number only, use `Family.measure`.",
            )


def _check_checkpointing(model: DeviceModel, tokens: Tensor) -> None:
    """Only workers with little memory use checkpointing, so the organizer would not notice that it fails."""
    hint = "A block must not change its arguments. If it has to, set has_checkpointing = False in the family."

    def measure_gradients(*, checkpointing: bool) -> Tensor:
        trial = DeviceModel(model.family, model.module, replace(model.plan, checkpointing=checkpointing))
        with seeded(0):
            trial.backward(Batch(tokens))
        return torch.stack([gradient.norm() for gradient in trial.gradients])

    expected = measure_gradients(checkpointing=False)
    with explain_errors(model.family.name, hint):
        actual = measure_gradients(checkpointing=True)
    if not torch.allclose(actual, expected, rtol=1e-3, equal_nan=True):
        raise ModelMismatch("the gradient changes if the backward pass runs the module's blocks again.", hint=hint)


def _warn_of_missing_gradients(model: DeviceModel) -> None:
    """This is no error, because a mixture of experts may not have used them all."""
    names = [name for name, values in model.module.named_parameters() if values.requires_grad and values.grad is None]
    if names:
        logging.getLogger("spikemesh").warning(
            "spikemesh: these parameters got no gradient, so they may never learn: %.300s. Check that the spikes "
            "have a surrogate gradient.",
            ", ".join(names),
        )


def _check_lr_options(family: Family, train: TrainConfig) -> None:
    """Refuse the options that only the spiking model's `get_param_group` reads, unless this family's does too."""
    groups = [family.get_param_group(tensor, train) for tensor in family.tensors]
    for name in ("lr_base_fan_in", "head_lr_mult", "depth_lr_exponent"):
        unset = train.replace(**{name: getattr(TrainConfig(), name)})
        if unset != train and groups == [family.get_param_group(tensor, unset) for tensor in family.tensors]:
            raise ModelMismatch(f"train.{name} has no effect on this model.", hint="Omit it.")


def _check_sizes(family: Family, model: DeviceModel, max_length: int) -> None:
    if len(family.tokenizer) > family.vocab_size:
        raise ModelMismatch(f"the tokenizer has {len(family.tokenizer)} tokens, but vocab_size is {family.vocab_size}.")
    for length in (1, max_length):
        hint = f"Its input was [1, {length}] (batch_first). Lengths up to {SEQ_LEN} and train.seq_len must work."
        with explain_errors(family.name, hint), model.evaluating() as forward:
            forward(torch.zeros(1, length, dtype=torch.int64), None)


def _check_optimizers(model: DeviceModel, train: TrainConfig) -> None:
    """Take a step with the gradients that the model has."""
    hint = "`make_optimizers` must return a list of optimizers whose `step` needs no closure."
    with explain_errors(model.family.name, hint):
        inner = TrainingStep(model, train).optimizer
        inner.step(train.learning_rate)
    inner.state()  # This raises if the state cannot be saved.
    groups = [group for optimizer in inner.optimizers for group in optimizer.param_groups]
    counts = Counter(values for group in groups for values in group["params"])
    for name, values in model.module.named_parameters():
        if values.requires_grad and counts[values] != 1:
            raise ModelMismatch(f"each parameter needs one optimizer, but {name} has {counts[values]}.")


def _check_types(model: DeviceModel, tokens: Tensor) -> None:
    for name, values in model.module.named_parameters():
        if values.dtype != torch.float32:
            hint = "Each worker chooses its own precision, with autocast."
            raise ModelMismatch(f"parameters must be float32, but {name} is {values.dtype}.", hint=hint)
    for name, buffer in model.module.named_buffers():
        if buffer.requires_grad:
            raise ModelMismatch(f"the buffer {name} requires a gradient.", hint="Make it an nn.Parameter.")

    with model.evaluating() as forward:
        logits = forward(tokens, None).logits
    expected = [*tokens.shape, model.family.vocab_size]
    actual = list(logits.shape) if isinstance(logits, Tensor) else type(logits).__name__
    if actual != expected:
        raise ModelMismatch(f"the module must map tokens {list(tokens.shape)} to logits {expected}, not to {actual}.")
    if not logits.isfinite().all():
        raise ModelMismatch(
            "the module's logits are not finite for random weights.",
            hint="Merging can move a parameter anywhere, so enforce its constraints in `forward`.",
        )


def _check_hidden_state(model: DeviceModel, tokens: Tensor) -> None:
    """Check that the predictions depend on nothing that nodes do not share."""
    sequences = tokens.numpy()
    expected = model.compute_nats(sequences)
    model.compute_nats(np.roll(sequences, 1, axis=0))  # After the same tokens, neurons would have the same state.
    if not losses_agree(model.compute_nats(sequences), expected):
        raise ModelMismatch(
            "the module gives different results for the same tokens, so nodes could not compare their losses.",
            hint="Reset its neurons at the start of `forward`, and draw random numbers only if `self.training` is set.",
        )

    buffers = {name: values.clone() for name, values in model.module.named_buffers()}
    model.module.train()
    with seeded(0), torch.no_grad():
        compute_losses(model.family.prepare(model.module, model.plan), tokens)
    if not np.array_equal(model.compute_nats(sequences), expected):
        changed = [name for name, values in model.module.named_buffers() if not values.equal(buffers.get(name, values))]
        raise ModelMismatch(
            f"training changes the module's buffers or attributes ({', '.join(changed[:3]) or 'not a buffer'}), but "
            "nodes share only its parameters.",
            hint="Replace batch norm by nn.LayerNorm or nn.RMSNorm. `spikemesh.attach` can also average buffers.",
        )


def _check_recurrence(model: DeviceModel, tokens: Tensor) -> None:
    middle = SEQ_LEN // 2
    with model.evaluating() as forward:
        expected = compute_losses(forward, tokens).nats
        state = compute_losses(forward, tokens[:, : middle + 1]).state
        assert state is not None
        continued = compute_losses(forward, tokens[:, middle:], state).nats
        restarted = compute_losses(forward, tokens, reset_rows(state, torch.ones(len(tokens), dtype=torch.bool))).nats
    if not losses_agree(continued.numpy(), expected[:, middle:].numpy()):
        raise ModelMismatch("the module's state is incomplete: it reads a text in two parts differently than in one.")
    if not losses_agree(restarted.numpy(), expected.numpy()):
        raise ModelMismatch("the module must treat a state of zeros like None, as the start of a text.")


def measure_step_size(family: Family, train: TrainConfig, text: TokenizedText) -> float:
    """Try the family's own optimizers, and return the value of `TrainConfig.step_size` for them."""
    sizes = []
    with explain_errors(family.name), seeded(0):
        model = DeviceModel(family, family.build(), DevicePlan(micro_batch=1))
        step = TrainingStep(model, train)
        weights = ParameterVector(model.module)
        for index in range(NUM_TRIAL_STEPS):
            tokens = sample_batch(text, seed=0, step=index, batch_size=train.batch_size, seq_len=train.seq_len)
            before = weights[:]
            step.run(Batch(torch.from_numpy(tokens)), train.learning_rate)
            sizes.append(np.sqrt(np.mean((weights[:] - before) ** 2)))
    return float(max(sizes)) / (train.learning_rate or 1)
