"""Measure the speed and the peak memory of training on one device, for the benchmark of `spikemesh doctor`."""

from __future__ import annotations

import gc
import statistics
import time

import msgspec
import torch

from spikemesh.lm.data.batches import TokenizedText, sample_batch
from spikemesh.lm.model import ModelConfig, SpikeMeter, initialize
from spikemesh.lm.train.accumulation import GradientAccumulator, explain_out_of_memory
from spikemesh.lm.train.adamw import AdamW
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.memory import tune_allocator
from spikemesh.lm.train.tbptt import TBPTTRunner, stream_batches
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system import peak_rss_bytes
from spikemesh.utils.units import nats_to_bits

SAMPLE_SEQUENCES = 2
SAMPLE_SEQ_LEN = 128
"""The shape of the batch on which the initial weights are calibrated. It is small, because a CPU runs it."""


class DeviceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `measure_device`."""

    plan: DevicePlan
    """The plan of the last step. It is smaller than the requested plan if the device ran out of memory."""
    tokens_per_s: float
    """The speed of the median step. It does not include synchronizing with other workers."""
    bytes_per_s: float
    """The same speed in bytes of text, which also depends on the text and the tokenizer."""
    peak_bytes: int
    """The peak of allocated tensors on CUDA, of the driver's allocations on MPS, and of the whole process on a CPU."""
    estimated_bytes: int
    first_loss_bpb: float
    last_loss_bpb: float


def measure_device(
    config: ModelConfig,
    train_config: TrainConfig,
    text: TokenizedText,
    plan: DevicePlan,
    *,
    num_steps: int,
    progress: Progress = SILENT,
) -> DeviceReport:
    """Initialize a model, and time `num_steps` steps after one untimed step. Every plan gets the same weights and text.

    Raises:
        InsufficientMemory: The device ran out of memory even with the smallest plan.
    """
    tune_allocator(config.layout)
    gc.collect()  # This frees the model of an earlier measurement.
    if plan.device == "cuda":
        torch.cuda.reset_peak_memory_stats()
    sample = sample_batch(text, seed=0, step=0, batch_size=SAMPLE_SEQUENCES, seq_len=SAMPLE_SEQ_LEN)
    with explain_out_of_memory():
        progress.begin("initializing weights", 0)
        model = initialize(config, sample[:, :-1], seed=0).to(plan.device)
        accumulator = GradientAccumulator(plan)
        optimizer = AdamW(model, train_config)
    batches = stream_batches(text.text, text.tokenizer, train_config, seed=0)
    batches.wait_until_ready()
    runner = TBPTTRunner(batches, train_config, accumulator=accumulator)
    losses = []
    seconds = []
    lr = 0.0
    progress.begin("training", 1 + num_steps, "steps")
    for step in range(1 + num_steps):
        lr = train_config.compute_lr(0.0, lr)
        start_s = time.perf_counter()
        with SpikeMeter(model) as meter:
            report = runner.train_step(model, optimizer, step, lr)
        _ = meter.mean_rate  # The trainer reads it too. That waits for the device to finish the step.
        seconds.append(time.perf_counter() - start_s)
        assert report.loss is not None
        losses.append(report.loss)
        progress.advance(1)
    tokens_per_s = train_config.batch_size * train_config.seq_len / statistics.median(seconds[1:])
    return DeviceReport(
        plan=accumulator.plan,
        tokens_per_s=tokens_per_s,
        bytes_per_s=tokens_per_s * text.bytes_per_token,
        peak_bytes=_get_peak_bytes(plan.device),
        estimated_bytes=accumulator.plan.estimate_bytes(config, train_config),
        first_loss_bpb=nats_to_bits(losses[0]),
        last_loss_bpb=nats_to_bits(losses[-1]),
    )


def _get_peak_bytes(device: str) -> int:
    if device == "cuda":
        return torch.cuda.max_memory_allocated()
    return torch.mps.driver_allocated_memory() if device == "mps" else peak_rss_bytes()
