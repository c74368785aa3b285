"""Compare training on a real GPU with a compiled transformer of the same size.

    85m      The steps of `dense-85m`, also in small micro-batches, and of a Hugging Face Llama in our trainer.
    1b       The step of `dense-1b`.
    deep     Whether the host limits the step of `sparse-deep`, which has the most kernels.
    cards    The memory that the dense presets reserve under the limits of small cards.
    guest    A real guest's speed over that of the bare step.
    tokens   The tokens that a model of 34 M parameters needs for the transformer's loss. It needs --books.
    billion  Two real guests train `dense-1b` together.

The transformer has rotary positions, SwiGLU, a context of 1,024 tokens, compiled layers, bf16 and Muon. The parts `1b`
and `billion` need a card of 80 GB. Leave the card to this benchmark alone. `.ci/gpu` runs it beside the device tests.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.common.report import run_parts
from benchmarks.model.gpu_parts import nodes, steps, tokens

PARTS = {
    "85m": steps.measure_85m,
    "1b": steps.measure_1b,
    "deep": steps.measure_deep,
    "cards": steps.measure_cards,
    "guest": nodes.measure_guest,
    "tokens": tokens.measure_tokens,
    "billion": nodes.measure_billion,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="change the model of `tokens`")
    return run_parts(__file__, parser, PARTS)
