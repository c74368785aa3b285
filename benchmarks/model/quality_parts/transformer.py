"""The baseline: a Llama-style transformer with the spiking model's tokenizer and copy head.

Shapes: B batch, L tokens in a window, H earlier tokens that only the copy head reads, V vocabulary.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import safetensors.torch
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.model.support.baselines import Shape, Transformer
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, BatchStream
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import TrainConfig
from spikemesh.models.spiking.inference.scoring import Score
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.utils.files import write_file_atomic

HEAD_SIZE = 32


class CopyingTransformer(nn.Module):
    """A `Transformer` with a norm of its queries and keys, followed by the copy head.

    The matrices that write to the residual stream and to the logits start at zero, as in nanochat.
    """

    def __init__(self, config: ModelConfig, *, seed: int) -> None:
        super().__init__()
        self.config = config
        shape = Shape(
            vocab_size=config.vocab_size,
            width=config.d_model,
            hidden=config.d_ff,
            num_layers=config.num_layers,
            num_heads=config.d_model // HEAD_SIZE,
            qk_norm=True,
        )
        self.decoder = Transformer(shape, seed=seed)
        self.copy_head = CopyHead(config.copy_length)
        nn.init.zeros_(self.decoder.head.weight)
        for layer in self.decoder.layers:
            nn.init.zeros_(layer.out.weight)
            nn.init.zeros_(layer.down.weight)

    def forward(self, tokens: Tensor, history: Tensor) -> Tensor:
        """Return the logits [L, B, V] after each of `tokens` [B, L], which follow `history` [B, H]."""
        # The copy head needs time as the outer axis. Transposing the features costs less than transposing the logits.
        features = self.decoder.compute_features(tokens).transpose(0, 1).contiguous()
        logits: Tensor = self.copy_head(self.decoder.head(features), torch.cat([history, tokens], 1).T)
        return logits

    def save_pretrained(self, path: Path) -> None:
        metadata = {"config": json.dumps(self.config.to_dict())}
        write_file_atomic(path, safetensors.torch.save(self.state_dict(), metadata))

    @classmethod
    def from_pretrained(cls, path: Path) -> CopyingTransformer:
        with safetensors.safe_open(path, "pt") as file:
            config = ModelConfig.from_dict(json.loads(file.metadata()["config"]))
        model = cls(config, seed=0)
        model.load_state_dict(safetensors.torch.load_file(path))
        return model


class TransformerTrainer:
    """Trains a transformer on spans of consecutive sequences, as `TBPTTRunner` trains a spiking model.

    Attention sees one sequence, and the copy head also sees the earlier ones of its span. The spiking model has C++
    kernels, so the constructor compiles the transformer's layers with `torch.compile`.
    """

    def __init__(self, model: CopyingTransformer, batches: BatchStream, config: TrainConfig) -> None:
        self._model = model
        self._batches = batches
        self._config = config
        self._optimizer = _make_optimizer(model, config)
        no_history = torch.full((config.batch_size, model.config.history_length), END_OF_TEXT)
        self._histories = [no_history] * INTERLEAVE_STEPS

        torch.compiler.reset()  # After a few models of different shapes, torch would stop compiling.
        for layer in model.decoder.layers:
            layer.compile(dynamic=False)
        # The first call compiles, which must not count as training time.
        model(torch.zeros(config.batch_size, config.seq_len, dtype=torch.int64), no_history).sum().backward()
        model.zero_grad()

    def train_step(self, step: int, lr: float) -> int:
        """Take one optimizer step, and return the bytes of text in its batch."""
        config = self._config
        batch = self._batches.read_batch()
        inputs = torch.from_numpy(batch.tokens[:, :-1])
        targets = torch.from_numpy(batch.tokens[:, 1:])
        starts_span = torch.from_numpy(batch.resets).unsqueeze(1)
        history = self._histories[step % INTERLEAVE_STEPS].masked_fill(starts_span, END_OF_TEXT)
        self._histories[step % INTERLEAVE_STEPS] = torch.cat([history, inputs], 1)[:, config.seq_len :]

        logits = self._model(inputs, history)
        F.cross_entropy(logits.flatten(0, 1), targets.T.flatten()).backward()
        nn.utils.clip_grad_norm_(self._model.parameters(), config.grad_clip, foreach=True)
        for group in self._optimizer.param_groups:
            group["lr"] = lr * group["lr_mult"]
        self._optimizer.step()
        self._optimizer.zero_grad()
        return self._batches.spans.tokenizer.count_bytes(targets.numpy())


def _make_optimizer(model: CopyingTransformer, config: TrainConfig) -> torch.optim.AdamW:
    """Return AdamW, in which each group's `lr_mult` is its learning rate relative to the schedule's."""
    matrices = [module.weight for module in model.modules() if isinstance(module, nn.Linear)]
    vectors = [values for values in model.parameters() if values.ndim == 1]
    matrix_lr_mult = config.lr_base_fan_in / model.config.d_model
    groups = [
        {"params": matrices, "lr_mult": matrix_lr_mult, "weight_decay": config.weight_decay},
        {"params": [model.decoder.embedding.weight], "lr_mult": config.embedding_lr_mult},
        {"params": vectors, "lr_mult": 1.0},
    ]
    return torch.optim.AdamW(groups, betas=(config.beta1, config.beta2), weight_decay=0.0, fused=True)


@torch.no_grad()
def score_in_windows(model: CopyingTransformer, documents: Iterable[bytes], window: int) -> Score:
    """Sum the loss over every byte of each document, as `score_documents` does for a spiking model.

    The windows overlap by half. After a document's start, attention therefore sees at least half a window of context.
    """
    tokenizer = model.config.tokenizer
    stride = window // 2
    score = Score()
    for document in documents:
        targets = torch.from_numpy(tokenizer.encode(document))
        inputs = torch.cat([torch.tensor([END_OF_TEXT]), targets[:-1]])
        for first_target in range(0, len(targets), stride):
            scored = targets[first_target : first_target + stride]
            end = first_target + len(scored)
            start = max(0, end - window)
            history = inputs[max(0, start - model.config.history_length) : start]
            logits = model(inputs[None, start:end], history[None])
            score.total_nats += F.cross_entropy(logits[-len(scored) :, 0], scored, reduction="sum").item()
            score.num_bytes += tokenizer.count_bytes(scored.numpy())
            score.num_tokens += len(scored)
    return score
