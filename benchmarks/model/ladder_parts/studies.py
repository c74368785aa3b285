"""The recipes of two studies at equal tokens: the ablation, and narrow versions of the large presets."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from benchmarks.model.ladder_parts.hybrid import HybridConfig, HybridFamily
from benchmarks.model.ladder_parts.recipes import SPIKING, Recipe
from spikemesh.lm.presets import load_preset


def list_ablations(transformer: Recipe, num_tokens: int) -> dict[str, Recipe]:
    """Replace one part of a transformer at a time by the spiking model's. Each recipe keeps the changes before it."""
    model = HybridConfig.from_dict(transformer.model.to_dict())
    mixer = replace(transformer, family_class=HybridFamily, model=model, cpu_s=0, num_tokens=num_tokens)
    seq_len = SPIKING.train.seq_len
    batch_size = round(transformer.step_tokens / seq_len)
    context = mixer.change_seq_len(seq_len).change(batch_size=batch_size, carries_state=True)
    sparse = context.change(num_groups=2)
    events = sparse.change(has_events=True)
    head = events.change(has_spiking_head=True)
    return {"mixer": mixer, "context": context, "sparse": sparse, "events": events, "head": head}


class Proxy(NamedTuple):
    """A preset at a size that a CPU can train. It keeps its density, depth, proportions and optimizer."""

    preset: str
    d_model: int
    num_steps: int
    batch_size: int

    def to_recipe(self) -> Recipe:
        preset = load_preset(self.preset)
        recipe = Recipe(family_class=SPIKING.family_class, model=preset.model, train=preset.train)
        recipe = recipe.change_width(self.d_model).change(
            vocab_size=SPIKING.model.vocab_size, batch_size=self.batch_size, warmup_steps=self.num_steps // 10
        )
        # The studies decide these settings of the presets, and so must not depend on them.
        recipe = recipe.change(learning_rate=LEARNING_RATES[0], seq_len=256, tbptt_sequences=1)
        return replace(recipe, num_tokens=self.num_steps * recipe.step_tokens)


LR_PROXIES = (
    Proxy("1b", d_model=256, num_steps=400, batch_size=4),
    Proxy("10b", d_model=128, num_steps=300, batch_size=4),
    Proxy("1b-deep", d_model=64, num_steps=150, batch_size=2),
)
WIDTH_FACTORS = 1, 4
LEARNING_RATES = 0.007, 0.014, 0.028

CONTEXT_PROXY = Proxy("1b", d_model=512, num_steps=600, batch_size=16)
CONTEXTS = (256, 1), (64, 16), (256, 4), (1024, 1)
"""Pairs of `seq_len` and `tbptt_sequences`."""


def list_learning_rates() -> dict[str, Recipe]:
    """Vary each large preset's learning rate at two widths. It carries over if the same one is the best at both."""
    recipes = {}
    for proxy in LR_PROXIES:
        for width_factor in WIDTH_FACTORS:
            recipe = proxy._replace(d_model=width_factor * proxy.d_model).to_recipe()
            for lr in LEARNING_RATES:
                recipes[f"{proxy.preset}.width{recipe.model.d_model}.lr{lr:g}"] = recipe.change(learning_rate=lr)
    # A longer run often prefers a lower rate.
    for lr in LEARNING_RATES[:2]:
        recipes[f"{CONTEXT_PROXY.preset}.longer.lr{lr:g}"] = CONTEXT_PROXY.to_recipe().change(learning_rate=lr)
    return recipes


def list_contexts() -> dict[str, Recipe]:
    """Vary the sequence length and the carried state, at equal tokens per step."""
    recipe = CONTEXT_PROXY.to_recipe()
    recipes = {}
    for seq_len, num_sequences in CONTEXTS:
        batch_size = recipe.step_tokens // seq_len
        name = f"context.{num_sequences}x{seq_len}"
        recipes[name] = recipe.change(seq_len=seq_len, tbptt_sequences=num_sequences, batch_size=batch_size)
    return recipes
