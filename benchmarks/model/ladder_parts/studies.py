"""The recipes of the ablation, which all train on equally many tokens."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.model.ladder_parts.hybrid import HybridConfig, HybridFamily
from benchmarks.model.ladder_parts.recipes import SPIKING, Recipe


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
