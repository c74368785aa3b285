"""The training step of any model. `TrainingStep.run` computes the gradient, clips it and steps the optimizers.

A `DeviceModel` computes that gradient in micro-batches. Running out of memory and overflowing fp16 have the same
remedy: discard the gradient, adjust one setting, and compute the same batch again. Weights, optimizer moments and
carried states do not change until a gradient is complete, so no work is lost.

Shape letters: B is the batch size and L is the sequence length.
"""

from __future__ import annotations

import gc
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.diloco.outer.result import StepReport
from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, BatchStream
from spikemesh.lm.family import Family
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train.compiling import compiled_blocks, is_compiler_error
from spikemesh.lm.train.config import GPU_DEVICES, DevicePlan, TrainConfig
from spikemesh.lm.train.failures import MEMORY_HINT, LossScale, describe_error, explain_out_of_memory, is_out_of_memory
from spikemesh.lm.train.gpu.replay import Replay
from spikemesh.lm.train.memory import estimate_moment_bytes, estimate_muon_temporary_bytes
from spikemesh.lm.train.modules import Forward, RecurrentState, reset_rows
from spikemesh.lm.train.optimizer import InnerOptimizer, group_parameters
from spikemesh.lm.train.shortcuts import BatchResult, Pass, try_compiling, try_replay
from spikemesh.notices import Code, Notice

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}

MAX_DATA_WAIT_S = 1.0
"""A step makes do with fewer batches if a further one takes longer to download. An outage must not block the loop."""

T = TypeVar("T")
Floats = npt.NDArray[np.float32]


class Batch(NamedTuple):
    """The input of one training step.

    Attributes:
        tokens: The sequences [B, L + 1]. Masked `Tokens` count in the mean loss as 0, so that a target has the same
            weight in every batch.
        resets: The rows [B] that start a new text, or None if no state is carried between steps.
        state: The state to continue from, or None for the initial state.
    """

    tokens: Tensor
    resets: Tensor | None = None
    state: RecurrentState | None = None

    def select_rows(self, rows: slice) -> Batch:
        resets = None if self.resets is None else self.resets[rows]
        state = None if self.state is None else [values[rows] for values in self.state]
        return self._replace(tokens=self.tokens[rows], resets=resets, state=state)

    def list_tensors(self) -> list[Tensor | None]:
        return [self.tokens, self.resets, *(self.state or [])]


class TrainingStep:
    """Trains a model on one batch after another.

    If `config.tbptt_sequences` exceeds 1, the state after a sequence is carried to the one that follows it in the text,
    `INTERLEAVE_STEPS` steps later. Gradients stop at that boundary (truncated backpropagation through time; Williams
    and Peng 1990). These states are not saved, so a restarted worker begins from the initial one.
    """

    def __init__(self, model: DeviceModel, config: TrainConfig) -> None:
        self.model = model
        self.config = config
        self.optimizer = self._make_optimizer()
        self.carried_states = deque[RecurrentState | None]([None] * INTERLEAVE_STEPS, maxlen=INTERLEAVE_STEPS)
        self._temporary_bytes = estimate_muon_temporary_bytes(model.family, config, model.plan)
        self._lasting_bytes = estimate_moment_bytes(model.family, config, adafactor=model.plan.adafactor)
        self._lasting_bytes += model.family.hooks.estimate_carried_bytes(config)

    def run(self, batch: Batch, lr: float, further: Sequence[Batch] = ()) -> StepReport:
        """Take one step. The reported loss is the cross-entropy in nats per byte, and further terms are metrics.

        Args:
            lr: The learning rate. It follows the progress of the whole run, and not this worker's number of steps.
            further: The batches that follow, if the step should use their gradients too.
        """
        family = self.model.family
        module = self.model.module
        targets = np.concatenate([each.tokens[:, 1:].numpy() for each in (batch, *further)])
        with family.measure(module) as metrics:
            result, norm = self.backward(batch, *further)
            # A step that is cut short keeps its work. Its gradient and its length shrink with the share that it has.
            num_rows = len(targets) - self.model.num_skipped_rows
            share = num_rows / len(targets)
            if math.isfinite(norm):
                # `clip_grads_with_norm_` would copy this factor to the device, and multiply by it even if it is 1.
                factor = float(self.config.grad_clip / (norm + 1e-6))
                if factor < 1:
                    torch._foreach_mul_(self.model.gradients, factor)
                with explain_out_of_memory():  # The first step allocates the moments.
                    self.optimizer.step(share * lr)
            module.zero_grad()
        metrics |= {name: value.item() / share for name, value in result.metrics.items()}

        if further:
            metrics["batches_per_step"] = 1 + len(further)

        targets = targets[:num_rows]
        num_bytes = family.tokenizer.count_bytes(targets)
        loss_per_byte = result.loss.item() / share * targets.size / max(1, num_bytes)
        loss = None if np.all(targets < 0) else loss_per_byte  # A batch may hold nothing but prompts.
        return StepReport(
            loss=loss,
            num_tokens=targets.size,
            num_bytes=num_bytes,
            metrics=metrics,
            learning_rate=lr,
            gradient_norm=float(norm),
        )

    def run_next(self, batches: BatchStream, lr: float, num_batches: int = 1) -> StepReport:
        """Take one step on the next `num_batches`, which are at most `INTERLEAVE_STEPS`.

        `lr` is the rate for one batch. It grows with the square root of their number, as the noise of their mean falls.
        """

        def read() -> Batch:
            tokens, resets = batches.read_batch()
            return Batch(torch.from_numpy(tokens), torch.from_numpy(resets) if carries_state else None)

        carries_state = self.config.tbptt_sequences > 1
        first = read()
        further: list[Batch] = []
        with suppress(SpikemeshError):  # The loop gets the dataset's error again before its next step, and can pause.
            while 1 + len(further) < num_batches and batches.wait_until_ready(MAX_DATA_WAIT_S):
                further.append(read())
        return self.run(first, lr * math.sqrt(1 + len(further)), further)

    def backward(self, *batches: Batch) -> tuple[BatchResult, Tensor]:
        """Store the mean gradient of the next batches in the module. Return their losses, and the gradient's norm."""
        # The optimizers allocate their moments in their first step, which comes after a graph has taken its memory.
        has_moments = any(optimizer.state for optimizer in self.optimizer.optimizers)
        self.model.headroom_bytes = self._temporary_bytes + (0 if has_moments else self._lasting_bytes)
        results: list[BatchResult] = []

        def accumulate(scale: float) -> BatchResult:
            results.clear()
            for index, batch in enumerate(batches):
                if index:  # The plan has room for only one more state. A rare repetition starts from the initial one.
                    self.carried_states[index - 1] = None
                batch = batch._replace(state=self.carried_states[index])
                results.append(self.model.accumulate_gradients(batch, scale / len(batches), is_first=not index))
            return _average(results)

        result, norm = self.model.backward_with(accumulate)
        self.carried_states.extend(each.state if math.isfinite(norm) else None for each in results)
        return result, norm

    def reset(self) -> None:
        """Forget the optimizers' moments and the carried states."""
        in_swarm = self.optimizer.in_swarm
        for optimizer in self.optimizer.optimizers:  # In a reference cycle, it would keep its memory for a long time.
            optimizer.state.clear()
        self.optimizer = self._make_optimizer()
        self.optimizer.in_swarm = in_swarm
        self.carried_states.extend([None] * INTERLEAVE_STEPS)

    def _make_optimizer(self) -> InnerOptimizer:
        family = self.model.family
        options = {tensor.name: family.get_param_group(tensor, self.config) for tensor in family.tensors}
        groups = group_parameters(self.model.module, options, self.config)
        with explain_out_of_memory():
            return InnerOptimizer(family.make_optimizers(groups, self.config, self.model.plan), self.config)


class DeviceModel:
    """A family's module on a device, which computes gradients and losses. Only one thread may use it at a time.

    Args:
        module: A result of `family.build`. It is moved to the plan's device.
        plan: The plan to start with. The attribute `plan` is the current one.
        emit: Is told when the plan changes, because the device ran out of memory or a shortcut failed.

    Attributes:
        headroom_bytes: The device's memory that a CUDA graph must leave for the work between two passes.
        has_shortcut_failed: Whether later plans must do without a graph and without the compiler.
        may_continue: Is asked between two micro-batches of a gradient, while the device may still be working. Once it
            returns False, the remaining sequences are skipped, and count in the means as 0.
        num_skipped_rows: The number of those sequences.

    Raises:
        InsufficientMemory: The module does not fit on the device. The methods raise this if no micro-batch does.
    """

    def __init__(
        self, family: Family, module: nn.Module, plan: DevicePlan, emit: Callable[[Notice], None] = lambda _: None
    ) -> None:
        self.family = family
        # Fused optimizers, collectives and copies from a GPU all take a tensor's elements in the order of its memory.
        for values in module.parameters():
            if not values.is_contiguous():
                values.data = values.data.contiguous()
        with explain_out_of_memory():
            self.module = module.to(plan.device).train()
        self.plan = plan
        self.loss_scale = LossScale(plan.precision)
        self.headroom_bytes = 0
        self.has_shortcut_failed = False
        self.may_continue: Callable[[], bool] = lambda: True
        self.num_skipped_rows = 0
        self._emit = emit
        self._shortcut: Pass | None = None
        self._shortcut_key: object = None

    @property
    def gradients(self) -> list[Tensor]:
        return [values.grad for values in self.module.parameters() if values.grad is not None]

    def backward(self, batch: Batch) -> tuple[BatchResult, Tensor]:
        """Store the gradient of the batch's mean loss in the `grad` of each parameter.

        Returns:
            The batch's losses and the norm of the gradient, both on the CPU. If the norm is not finite, no loss scale
            helped. The caller must then skip this step, and there is no state to carry.

        Raises:
            SpikemeshError: The gradient was not finite for many batches in a row.
        """
        return self.backward_with(partial(self.accumulate_gradients, batch))

    def backward_with(self, accumulate: Callable[[float], BatchResult]) -> tuple[BatchResult, Tensor]:
        """Like `backward`, with a function that takes the loss scale, and calls `accumulate_gradients`."""
        scale = self.loss_scale.value
        while True:
            loss, metrics, state = self.run_within_memory(partial(accumulate, scale))
            gradients = self.gradients
            if scale != 1:
                torch._foreach_div_(gradients, scale)
            # The host waits for the device only now, when the whole gradient has been launched.
            norm, loss, *values = _wait_for(torch.stack([nn.utils.get_total_norm(gradients), loss, *metrics.values()]))
            metrics = dict(zip(metrics, values, strict=True))
            if math.isfinite(norm):
                self.loss_scale.record_success(scale)
                return BatchResult(loss, metrics, state), norm
            if scale == 1 or not math.isfinite(loss + sum(values)):
                self.loss_scale.record_failure()
                return BatchResult(loss, metrics, None), norm
            scale /= 2

    def accumulate_gradients(self, batch: Batch, scale: float = 1.0, *, is_first: bool = True) -> BatchResult:
        """Add `scale` times the gradient of each micro-batch. The returned losses are not scaled.

        Args:
            is_first: Whether this is the first batch of the gradient.
        """
        if is_first:
            self.num_skipped_rows = 0
        batch_size = len(batch.tokens)
        resets = None if batch.resets is None else self.upload(batch.resets)
        batch = batch._replace(tokens=self.upload(batch.tokens), resets=resets)
        scale_tensor = batch.tokens.new_full((), scale, dtype=torch.float32)  # A graph would freeze a number.
        eager = partial(self._run_pass, batch_size=batch_size)
        fastest = self._choose_pass(eager, batch, scale_tensor)

        loss = scale_tensor.new_zeros(())
        means: dict[str, Tensor] = {}
        carried: RecurrentState = []
        for start in range(0, batch_size, self.plan.micro_batch):
            if (start or not is_first) and (self.num_skipped_rows or not self.may_continue()):
                self.num_skipped_rows += batch_size - start
                return BatchResult(loss, means, None)
            rows = slice(start, start + self.plan.micro_batch)
            run = eager if start and rows.stop > batch_size else fastest  # A shortcut is for one shape.
            result = run(scale_tensor, *batch.select_rows(rows).list_tensors())
            # A replay overwrites its previous result, so none of its tensors may be kept.
            loss = loss + result.loss
            means |= {name: means.get(name, 0) + value for name, value in result.metrics.items()}
            if result.state:
                carried = carried or [values.new_empty(batch_size, *values.shape[1:]) for values in result.state]
                torch._foreach_copy_([values[rows] for values in carried], result.state)
            del result  # The next pass needs the memory of its state.
        return BatchResult(loss, means, carried or None)

    def _run_pass(
        self,
        scale: Tensor,
        tokens: Tensor,
        resets: Tensor | None,
        *carried: Tensor,
        batch_size: int,
        is_compiled: bool = False,
    ) -> BatchResult:
        """Add the gradient of one micro-batch. The results are its shares of the means over the whole batch."""
        hooks = self.family.hooks
        state = list(carried) or None
        if state is not None and resets is not None:
            state = reset_rows(state, resets)
        objective = hooks.prepare_objective(self.module, self.plan, is_compiled=is_compiled)
        compiling = compiled_blocks(self.module) if is_compiled else nullcontext()
        with self.autocast(), compiling, hooks.measure_pass(self.module) as metrics:
            nats, state, terms = objective(tokens, state)
        share = len(tokens) / batch_size
        loss = nats.mean()
        (sum(terms.values(), loss) * (share * scale)).backward()  # type: ignore[no-untyped-call]

        metrics |= {f"{name.removesuffix('_loss')}_loss": term for name, term in terms.items()}
        shares = {name: value.detach() * share for name, value in metrics.items()}
        state = None if state is None or resets is None else [values.detach() for values in state]
        return BatchResult(loss.detach() * share, shares, state)

    def _choose_pass(self, eager: Pass, batch: Batch, scale: Tensor) -> Pass:
        """Return the fastest way to run the batch's first micro-batch that the plan allows, and that passes a trial."""
        plan = self.plan
        if not (plan.compiled or plan.replayed):
            self.release()
            return eager

        # The trial needs a loss scale at which fp16 neither overflows nor underflows.
        inputs = [scale.sqrt(), *batch.select_rows(slice(plan.micro_batch)).list_tensors()]
        shapes = [None if values is None else values.shape for values in inputs]
        addresses = [values.data_ptr() for values in self.module.parameters()]
        key = plan, len(batch.tokens), shapes, addresses
        if key != self._shortcut_key:
            self.release()
            try:
                if plan.compiled:
                    self._shortcut = try_compiling(eager, inputs, self.module)
                else:
                    self._shortcut = try_replay(eager, inputs, self.module, self.headroom_bytes)
                self._shortcut_key = key
            except Exception as error:  # Compilers and drivers raise many types. A fault of the model happens again.
                if is_out_of_memory(error):
                    raise
                self._give_up_shortcut(error)
        return self._shortcut or eager

    def _give_up_shortcut(self, error: Exception) -> None:
        name = "torch.compile" if self.plan.compiled else "a CUDA graph"
        self.module.zero_grad()
        self.release()
        self.has_shortcut_failed = True
        self.plan = replace(self.plan, compiled=False, replayed=False)
        text = f"training without {name}, which is slower, because {describe_error(error)}"
        self._emit(Notice.info(Code.PLAN_CHANGED, text, plan=str(self.plan)))

    def release(self) -> None:
        """Drop the shortcut, which frees the memory of a graph. The next gradient repeats its trial."""
        self._shortcut = None
        self._shortcut_key = None

    def copy_weights(self, weights: Tensor) -> Tensor:
        """Return a copy of a parameter that is valid until the next pass. It takes the place of the gradient."""
        gradient = self._shortcut.gradients.get(weights) if isinstance(self._shortcut, Replay) else None
        return weights.clone() if gradient is None else gradient.copy_(weights)

    def compute_nats(self, sequences: Tokens) -> Floats:
        """Return the cross-entropy [B, L] of each token of `sequences` [B, L + 1], each of which starts a new text."""
        nats, _ = self.compute_objective(sequences)
        return nats

    def compute_objective(self, sequences: Tokens) -> tuple[Floats, Floats]:
        """Return the result of `compute_nats`, and for each sequence the sum [B] of its micro-batch's loss terms."""

        def compute() -> tuple[Tensor, Tensor]:
            parts = []
            sums = []
            with self.evaluating():
                objective = self.family.hooks.prepare_objective(self.module, self.plan)
                # A graph keeps the memory of a whole micro-batch for itself.
                size = max(1, self.plan.micro_batch // 8) if self.plan.replayed else self.plan.micro_batch
                for tokens in torch.split(torch.from_numpy(sequences), size):
                    nats, _, terms = objective(self.upload(tokens), None)
                    parts.append(nats)
                    sums.append(sum(terms.values(), nats.new_zeros(len(tokens))))
            return torch.cat(parts), torch.cat(sums)

        nats, sums = self.run_within_memory(compute)
        return nats.cpu().numpy(), sums.cpu().numpy()

    @contextmanager
    def evaluating(self) -> Iterator[Forward]:
        """Yield a function that runs the module without dropout and without gradients."""
        was_training = self.module.training
        self.module.eval()
        try:
            with torch.no_grad(), self.autocast():
                yield self.family.prepare(self.module, self.plan)
        finally:
            self.module.train(was_training)

    def run_within_memory(self, function: Callable[[], T]) -> T:
        """Clear the gradients and return `function()`. Shrink the plan until that call fits in memory."""
        while True:
            self.module.zero_grad()
            has_graph = isinstance(self._shortcut, Replay)
            try:
                return function()
            except Exception as error:
                if not is_out_of_memory(error):
                    if not (self.plan.compiled and is_compiler_error(error)):  # It may run again after the trial.
                        raise
                    self._give_up_shortcut(error)
                    continue
                # The memory of a graph serves nothing else, so the same plan may fit without it.
                smaller = self.plan if has_graph else self.plan.shrink(loops_over_time=self.family.loops_over_time)
                if smaller is None:
                    problem = f"out of memory with the smallest settings ({self.plan})."
                    raise InsufficientMemory(problem, hint=MEMORY_HINT) from error
            # Free memory outside the `except` block, because the traceback refers to the activations.
            self.module.zero_grad()
            self.release()
            gc.collect()
            if self.plan.device in (*GPU_DEVICES, "mps"):  # cuBLAS and Triton cannot allocate from torch's cache.
                torch.get_device_module(self.plan.device).empty_cache()
            if smaller != self.plan:
                self.plan = smaller
                text = f"ran out of memory; repeating the step with: {smaller}"
                self._emit(Notice.warning(Code.RAN_OUT_OF_MEMORY, text, plan=str(smaller)))

    def autocast(self) -> AbstractContextManager[object]:
        """Return a context in which matrix products use the plan's precision."""
        if self.plan.precision == "fp32":
            return nullcontext()
        device = "cpu" if self.plan.device == "meta" else self.plan.device  # "meta" has no autocast of its own.
        return torch.autocast(device, DTYPES[self.plan.precision])

    def synchronize(self) -> None:
        """Sleep until the device has finished its work."""
        _wait_for(torch.zeros((), device=self.plan.device))

    def upload(self, x: Tensor) -> Tensor:
        """Copy a tensor to the device. On CUDA, do not wait for the work that is queued there."""
        if self.plan.device == "cuda" and x.is_cpu:
            x = x.pin_memory()
        return x.to(self.plan.device, non_blocking=self.plan.device == "cuda")


def _average(results: Sequence[BatchResult]) -> BatchResult:
    """Return the mean losses of some batches of one size, with the state of the last."""
    if len(results) == 1:
        return results[0]
    loss = torch.stack([result.loss for result in results]).mean()
    metrics = dict[str, Tensor]()
    for result in results:  # A model may report a metric for only some batches.
        metrics |= {name: metrics.get(name, 0) + value / len(results) for name, value in result.metrics.items()}
    return BatchResult(loss, metrics, results[-1].state)


def _wait_for(x: Tensor) -> Tensor:
    """Return `x` on the CPU. Unlike `cpu` alone, this sleeps while a GPU works, which frees a core."""
    if x.is_cuda:
        event = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(x.device))
        event.synchronize()
    return x.cpu()
