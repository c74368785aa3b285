"""The recipes of the ablation and of the transfer over widths. Those of a study train on equally many tokens."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.model.ladder_parts.hybrid import HybridConfig, HybridFamily
from benchmarks.model.ladder_parts.recipes import SPIKING, Recipe
from spikemesh.lm.presets import load_preset

WIDTHS = 64, 256
LR_BASE_FAN_INS = 32.0, 64.0, 128.0, 256.0


def list_matrix_rates(d_model: int) -> dict[float, Recipe]:
    """Return two narrow blocks of `dense-25m` with its hyperparameters, for each value of `lr_base_fan_in`."""
    family, train, _ = load_preset("dense-25m")
    recipe = replace(SPIKING, model=family.config, train=train, cpu_s=0, num_tokens=600_000).change_seq_len(64)
    recipe = recipe.change(vocab_size=1024, num_layers=2, batch_size=24, warmup_steps=50).change_width(d_model)
    return {base: recipe.change(lr_base_fan_in=base) for base in LR_BASE_FAN_INS}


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
