"""The models, texts and lengths of the emulated runs."""

from __future__ import annotations

from dataclasses import replace

from benchmarks.model.support.baselines import Shape
from benchmarks.swarm.speedup_parts.runs import Setup, SwarmRun

SHORT = Setup(name="short", text="dictionary", overrides={"model.num_layers": 1, "train.inner_steps": 11}, rounds=20)
"""`nano` with one block and rounds of half the length, which a CPU trains with 64 workers in a few minutes."""

_LONG = {"model.vocab_size": 512, "train.inner_steps": 8, "train.batch_size": 4, "train.seq_len": 64}

SPIKING = Setup(
    name="spiking",
    text="books",
    overrides=_LONG | {"model.d_model": 96, "model.d_ff": 224, "model.d_memory": 96},
    rounds=240,
)

LONG_ROUNDS = replace(SPIKING, name="long_rounds", overrides=SPIKING.overrides | {"train.inner_steps": 64}, rounds=60)
"""The model and the batches of `SPIKING`, whose lone worker thus applies. A GPU takes even more steps in a round."""

TRANSFORMER = Setup(
    name="transformer",
    text="books",
    # These learning rates were tuned without the scaling by fan-in that `nano` has.
    overrides=_LONG | {"train.learning_rate": 0.006, "train.embedding_lr_mult": 16.0, "train.lr_base_fan_in": 0.0},
    rounds=240,
    shape=Shape(vocab_size=512, width=64, hidden=160, num_layers=3, num_heads=2, qk_norm=True),
)

TRANSFORMER_GUESTS = SwarmRun(setup=TRANSFORMER, workers=32, overrides={"train.learning_rate": 0.009})
"""The learning rate is the better of two in 60 rounds on WikiText-2. Smaller swarms use that of the lone worker."""

TRANSFORMER_FEW_ROUNDS = SwarmRun(setup=replace(TRANSFORMER, rounds=60), workers=4, label="60rounds")

MUON = {"train.optimizer": "muon"}

_LIKE_LARGE_PRESETS = TRANSFORMER.overrides | MUON | {"train.swarm_beta1": 0.0, "train.weight_decay": 0.1}

LARGE = Setup(
    name="large",
    text="books",
    overrides=_LIKE_LARGE_PRESETS | {"train.learning_rate": 0.002, "train.inner_steps": 64, "train.seq_len": 128},
    rounds=76,
    shape=Shape(vocab_size=1024, width=128, hidden=352, num_layers=4, num_heads=4, qk_norm=True),
)
"""A transformer of 1.1 M parameters, whose eight guests train on 20 M tokens in all."""

GPU = Setup(
    name="gpu",
    text="books",
    overrides=_LIKE_LARGE_PRESETS
    | {"train.learning_rate": 0.004, "train.inner_steps": 16, "train.batch_size": 8, "train.seq_len": 256},
    rounds=160,
    shape=Shape(vocab_size=4096, width=128, hidden=352, num_layers=4, num_heads=4, qk_norm=True),
)
"""A transformer of 1.85 M parameters, in rounds of 32,768 tokens."""

_TINY = _LONG | {"model.num_layers": 1, "model.d_model": 48, "model.d_ff": 96, "model.d_memory": 48}
_TINY |= {"train.batch_size": 2, "train.learning_rate": 0.008}

EXTREMES = (
    SwarmRun(
        setup=Setup(name="steps1000", text="books", overrides=_TINY | {"train.inner_steps": 1000}, rounds=12), workers=8
    ),
    SwarmRun(
        setup=Setup(name="steps32", text="books", overrides=_TINY | {"train.inner_steps": 32}, rounds=16),
        workers=200,
        fragments=2,
    ),
)

SHORT_MEMBERS = SwarmRun(
    setup=SHORT, workers=16, aggregators=0, fragments=1, delay=0.1, overrides=MUON | {"train.learning_rate": 0.03}
)
"""Members send the largest quarter of their changes. An update reaches the others in about one step.

The learning rate is 5/3 of the preset's, which was the best of three ratios on WikiText-2. Guests use the preset's.
"""
