"""Train or score a spiking module that a test has made by hand."""

from __future__ import annotations

from torch import Tensor

from spikemesh.lm.train import DeviceModel, DevicePlan
from spikemesh.lm.train.evaluation import EVAL_BATCH_SIZE
from spikemesh.lm.train.losses import cross_entropy
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import SpikingLM


def on_device(module: SpikingLM, plan: DevicePlan | None = None) -> DeviceModel:
    """Return the `DeviceModel` of `module`, by default on the CPU in float32."""
    return DeviceModel(SpikingFamily(module.config), module, plan or DevicePlan(micro_batch=EVAL_BATCH_SIZE))


def next_token_nats(module: SpikingLM, sequences: Tensor) -> Tensor:
    """Return the cross-entropy [B, L] of `sequences` [B, L + 1]."""
    logits, _ = module(sequences[:, :-1])
    return cross_entropy(logits, sequences[:, 1:])
