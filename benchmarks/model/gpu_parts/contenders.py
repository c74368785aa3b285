"""The two things that the benchmark `gpu` trains: a family in our trainer, and the transformer that a user would pick.

Shapes: B batch, L tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.lm.data.stream import TokenBatch
from spikemesh.lm.family import Family
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train import DevicePlan, TrainConfig
from spikemesh.lm.train.muon import Muon
from spikemesh.lm.train.step import Batch, DeviceModel, TrainingStep
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.layers.fused.loss import fused_loss

TRANSFORMER_SEQ_LEN = 1024
HEAD_SIZE = 64
EMBEDDING_LR_MULT = 50
HEAD_LR_MULT = 1.5
OTHER_LR_MULT = 4


class Contender(Protocol):
    module: nn.Module
    train: TrainConfig

    def step(self, batch: TokenBatch, lr: float) -> None: ...

    def compute_nats(self, sequences: Tokens) -> float:
        """Return the summed loss of `sequences` [B, L + 1], each of which starts a new text."""


class Ours:
    """The product's own step.

    Attributes:
        metrics: Those of the latest step.
    """

    def __init__(self, family: Family, module: nn.Module, train: TrainConfig, plan: DevicePlan) -> None:
        self.module = module
        self.train = train
        self.model = DeviceModel(family, module, plan, emit=lambda notice: print(notice.text, flush=True))
        self.stepper = TrainingStep(self.model, train)
        self.metrics: dict[str, float] = {}

    def step(self, batch: TokenBatch, lr: float) -> None:
        resets = torch.from_numpy(batch.resets) if self.train.tbptt_sequences > 1 else None
        self.metrics = dict(self.stepper.run(Batch(torch.from_numpy(batch.tokens), resets), lr).metrics)
        if self.model.loss_scale.num_failures:
            raise RuntimeError("the gradient is not finite, so the step has skipped its optimizer")

    def compute_nats(self, sequences: Tokens) -> float:
        return float(self.model.compute_nats(sequences).sum(dtype=float))


def make_shape(vocab_size: int, width: int, hidden: int, num_layers: int) -> Shape:
    num_heads = width // HEAD_SIZE
    return Shape(
        vocab_size=vocab_size, width=width, hidden=hidden, num_layers=num_layers, num_heads=num_heads, qk_norm=True
    )


class CompiledTransformer:
    """A plain training loop after nanochat: compiled layers, bf16, and Muon on stacked matrices. It never waits.

    Args:
        has_copy_head: Whether it gets the spiking model's copy head, with the same kernels.
    """

    def __init__(self, shape: Shape, train: TrainConfig, device: str, *, has_copy_head: bool = False) -> None:
        torch.manual_seed(0)
        with torch.device(device):
            self.decoder = Transformer(shape)
            self.copy_head = CopyHead(8) if has_copy_head else None
        self.module = nn.ModuleList(filter(None, (self.decoder, self.copy_head)))
        self.train = train
        self._device = device
        self._run_layer = self._compile(type(self.decoder.layers[0]).forward)
        self._compute_loss = self._compile(_compute_loss)

        matrices = [values for values in self.decoder.layers.parameters() if values.ndim == 2]
        others = [values for values in self.module.parameters() if values.ndim == 1]
        muon_group = {"params": matrices, "lr": 0.0, "multiplier": 1, "weight_decay": train.weight_decay}
        adam_groups = [
            {"params": [self.decoder.embedding.weight], "multiplier": EMBEDDING_LR_MULT},
            {"params": [self.decoder.head.weight], "multiplier": HEAD_LR_MULT},
            {"params": others, "multiplier": OTHER_LR_MULT},
        ]
        self._optimizers = (
            Muon([muon_group], momentum=train.beta1, step_rms=train.muon_step_rms, half=device == "cuda"),
            torch.optim.AdamW(adam_groups, betas=(train.beta1, train.beta2), weight_decay=0, fused=True),
        )

    def zero_outputs(self) -> None:
        """Start the matrices that write to the residual stream and to the logits at zero, which learns faster."""
        nn.init.zeros_(self.decoder.head.weight)
        for layer in self.decoder.layers:
            nn.init.zeros_(layer.out.weight)
            nn.init.zeros_(layer.down.weight)

    def step(self, batch: TokenBatch, lr: float) -> None:
        self.module.zero_grad()
        self._compute_mean_nats(batch.tokens, self._run_layer, self._compute_loss).backward()
        nn.utils.clip_grad_norm_(self.module.parameters(), self.train.grad_clip)
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                group["lr"] = lr * group["multiplier"]
            optimizer.step()

    @torch.no_grad()
    def compute_nats(self, sequences: Tokens) -> float:
        mean = self._compute_mean_nats(sequences, lambda layer, x: layer(x), _compute_loss)
        return float(mean) * sequences[:, 1:].size

    def _compute_mean_nats(
        self, sequences: Tokens, run_layer: Callable[..., Tensor], compute_loss: Callable[..., Tensor]
    ) -> Tensor:
        tokens = torch.from_numpy(sequences)
        if self._device == "cuda":
            tokens = tokens.pin_memory().to("cuda", non_blocking=True)
        inputs = tokens[:, :-1]
        targets = tokens[:, 1:].contiguous()
        with torch.autocast(self._device, torch.bfloat16, enabled=self._device == "cuda"):
            x = self.decoder.embedding(inputs)
            for layer in self.decoder.layers:
                x = run_layer(layer, x)
            if self.copy_head is None:
                return compute_loss(self.decoder, x, targets)
            logits = self.decoder.head(self.decoder.norm(x).transpose(0, 1))
        return fused_loss(logits, targets.T, inputs.T, *self.copy_head.compute_factors(inputs.shape[1])).mean()

    def _compile(self, function: Callable[..., Tensor]) -> Callable[..., Tensor]:
        return torch.compile(function, dynamic=False) if self._device == "cuda" else function


def _compute_loss(decoder: Transformer, x: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(decoder.head(decoder.norm(x)).float().flatten(0, 1), targets.flatten())


def count_parameters(contender: Contender) -> int:
    return sum(values.numel() for values in contender.module.parameters())


def take_steps(contender: Contender, batches: Iterator[TokenBatch], lrs: Iterator[float]) -> None:
    for lr in lrs:
        contender.step(next(batches), lr)
