"""A transformer that can have the spiking model's aids, and that takes its place in the training loop.

Shapes: B batch, L tokens, T tokens including the earlier text.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from benchmarks.model.quality.recipes import SEQ_LEN, Recipe
from benchmarks.model.support.baselines import Transformer
from spikemesh.lm.layers.connectivity import COPY_WINDOW
from spikemesh.lm.layers.copy_head import CopyHead
from spikemesh.lm.model import ModelState
from spikemesh.lm.model.init import NGRAM_STD
from spikemesh.lm.size import BYTE_MATCH_RATE

COPY_HEAD_LR = 0.025
"""The copy head's peak learning rate. It is about that in a spiking model, and far above a transformer's own."""


class AidedTransformer(nn.Module):
    """A `Transformer`, plus the tables and the copy head of `recipe.aids` unless the recipe is plain.

    The aids are built and initialized as in `SpikingLM`. They read the earlier bytes in the state, whereas attention
    sees only the tokens of the current call.
    """

    def __init__(self, recipe: Recipe) -> None:
        super().__init__()
        self.recipe = recipe
        self._history_length = recipe.aids.history_length
        self.decoder = Transformer(recipe.transformer_shape, seed=recipe.seed)
        self._specs = recipe.aids.tables if recipe.kind == "aided" else ()
        rng = torch.Generator().manual_seed(recipe.seed)
        tables = (NGRAM_STD * torch.randn(spec.num_rows, spec.width, generator=rng) for spec in self._specs)
        self.tables = nn.ParameterList(tables)
        self.copy_head = CopyHead(recipe.aids.copy_length) if recipe.kind == "aided" else None

    def initial_state(self, batch_size: int) -> ModelState:
        return ModelState(torch.full((self._history_length, batch_size), -1))

    def forward(self, tokens: Tensor, state: ModelState) -> tuple[Tensor, ModelState]:
        """Return the logits [B, L, 256] for `tokens` [B, L], and the state after them."""
        context = torch.cat([state.last_tokens, tokens.T])
        length = tokens.shape[1]
        x = self.decoder.embedding(tokens)
        for spec, table in zip(self._specs, self.tables, strict=True):
            rows = F.embedding(spec.lookup_rows(context, length).T, table)
            x = x + F.pad(rows, (spec.first_channel, x.shape[2] - spec.channels.stop))
        logits = self.decoder.decode(x)
        if self.copy_head is not None:
            logits = logits + self.copy_head(context, length).transpose(0, 1)
        return logits, ModelState(context[length:])

    def count_operations(self) -> float:
        """Return the multiply-adds and additions per byte, when generating with a full cache of `SEQ_LEN` tokens.

        The aids cost the same as in `count_operations` for a spiking model. Norms and activations are not counted.
        """
        aids = sum(spec.width for spec in self._specs) + bool(self.copy_head) * COPY_WINDOW * BYTE_MATCH_RATE
        shape = self.recipe.transformer_shape
        return self.num_matrix_weights + 2 * shape.num_layers * shape.width * SEQ_LEN + aids

    @property
    def num_matrix_weights(self) -> int:
        return sum(layer.weight.numel() for layer in self.modules() if isinstance(layer, nn.Linear))

    def make_optimizer(self) -> torch.optim.AdamW:
        """Return AdamW, in which each group's `lr_mult` is its learning rate relative to the schedule's."""
        recipe = self.recipe
        embeddings = [self.decoder.embedding.weight, *self.tables]
        matrices = [layer.weight for layer in self.modules() if isinstance(layer, nn.Linear)]
        norms = [values for values in self.decoder.parameters() if values.ndim == 1]
        copy_head = [] if self.copy_head is None else [*self.copy_head.parameters()]
        groups = [
            {"params": matrices, "lr_mult": 1 / recipe.scale, "weight_decay": recipe.weight_decay},
            {"params": embeddings, "lr_mult": recipe.embedding_lr_mult},
            {"params": norms, "lr_mult": 1.0},
            {"params": copy_head, "lr_mult": COPY_HEAD_LR / recipe.learning_rate},
        ]
        return torch.optim.AdamW(groups, betas=(0.9, 0.99), weight_decay=0.0, fused=True)
