"""Count a training step of GPT-2 with 124 M parameters (Radford et al. 2019), as the baseline of `gpu_step`.

It has the best settings that torch's own operators offer on a T4: fp16 with float32 weights and a float32 residual
stream, weights that are cast once per step, memory-efficient attention, a vocabulary that is padded for tensor cores,
a loss in fp16, a fused AdamW, no dropout, and the largest micro-batch that fits. Autocast does not work on the `meta`
device, so the casts are written out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from benchmarks.model.support.gpu_counter import OperationCounter, StepCounts
from benchmarks.model.support.gpu_speed import T4
from spikemesh.lm.train.memory import USABLE_FRACTION

TOKENIZER = "openai-community/gpt2"
VOCAB_SIZE = 50_304
MAX_POSITIONS = 1024
WIDTH = 768
NUM_LAYERS = 12
NUM_HEADS = 12


def measure_bytes_per_token(chapters: Sequence[bytes]) -> float:
    """Download GPT-2's tokenizer, and encode `chapters` with it. Each gets an end-of-text token."""
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_pretrained(TOKENIZER)
    num_tokens = sum(1 + len(tokenizer.encode(chapter.decode()).ids) for chapter in chapters)
    return sum(map(len, chapters)) / num_tokens


def list_shapes() -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter. The embedding is also the output head."""
    shapes: dict[str, tuple[int, ...]] = {"embedding": (VOCAB_SIZE, WIDTH), "positions": (MAX_POSITIONS, WIDTH)}
    matrices = {"qkv": (3 * WIDTH, WIDTH), "out": (WIDTH, WIDTH), "up": (4 * WIDTH, WIDTH), "down": (WIDTH, 4 * WIDTH)}
    layer = {**matrices, "attention_norm": (WIDTH,), "mlp_norm": (WIDTH,)}
    modules = {f"{index}.{name}": shape for index in range(NUM_LAYERS) for name, shape in layer.items()}
    for name, shape in {**modules, "final_norm": (WIDTH,)}.items():
        shapes[f"{name}.weight"] = shape
        shapes[f"{name}.bias"] = shape[:1]
    return shapes


def count_gpt2_step(batch_size: int, seq_len: int) -> tuple[StepCounts, int]:
    """Return the counts of a step with the largest micro-batch that fits a T4, and the size of that micro-batch."""
    micro_batch = batch_size
    while True:
        with OperationCounter() as counter:
            _take_step(counter, batch_size, seq_len, micro_batch)
        if counter.peak_bytes <= USABLE_FRACTION * T4.free_bytes:
            return StepCounts(counter.costs, counter.peak_bytes), micro_batch
        micro_batch //= 2


def _take_step(counter: OperationCounter, batch_size: int, seq_len: int, micro_batch: int) -> None:
    weights = {name: torch.empty(shape, device="meta") for name, shape in list_shapes().items()}
    means = [torch.empty_like(values) for values in weights.values()]
    squares = [torch.empty_like(values) for values in weights.values()]
    steps = [values.new_empty(()) for values in weights.values()]
    tokens = torch.empty(batch_size, seq_len + 1, dtype=torch.int64, device="meta")
    counter.costs.clear()

    copies = {name: values.detach() if "norm" in name else values.half() for name, values in weights.items()}
    for values in copies.values():
        values.requires_grad_()
    for part in tokens.split(micro_batch):
        _compute_loss(copies, part).backward()  # type: ignore[no-untyped-call]
    gradients = [values.grad.float() for values in copies.values() if values.grad is not None]

    # The fused AdamW divides by `grad_scale` itself, which both undoes the loss scale and clips the gradient.
    torch._fused_adamw_(
        [*weights.values()],
        gradients,
        means,
        squares,
        [],
        steps,
        lr=6e-4,
        beta1=0.9,
        beta2=0.95,
        weight_decay=0.1,
        eps=1e-8,
        amsgrad=False,
        maximize=False,
        grad_scale=torch.nn.utils.get_total_norm(gradients),
    )


def _compute_loss(weights: Mapping[str, Tensor], tokens: Tensor) -> Tensor:
    """Return the mean loss of predicting `tokens` [B, L + 1], for B sequences of L tokens."""

    def normalize(x: Tensor, name: str) -> Tensor:
        return F.layer_norm(x, (WIDTH,), weights[f"{name}.weight"], weights[f"{name}.bias"]).half()

    def project(x: Tensor, name: str) -> Tensor:
        return F.linear(x, weights[f"{name}.weight"], weights[f"{name}.bias"])

    inputs = tokens[:, :-1]
    batch_size, length = inputs.shape
    x = F.embedding(inputs, weights["embedding"]).float() + weights["positions"][:length]
    for layer in range(NUM_LAYERS):
        qkv = project(normalize(x, f"{layer}.attention_norm"), f"{layer}.qkv")
        by_head = [part.transpose(1, 2) for part in qkv.view(batch_size, length, 3, NUM_HEADS, -1).unbind(2)]
        # A T4 has no FlashAttention, so `scaled_dot_product_attention` chooses this operator.
        attended = torch.ops.aten._scaled_dot_product_efficient_attention(*by_head, None, True, is_causal=True)[0]
        x = x + project(attended.transpose(1, 2).flatten(2), f"{layer}.out")
        hidden = project(normalize(x, f"{layer}.mlp_norm"), f"{layer}.up")
        x = x + project(F.gelu(hidden, approximate="tanh"), f"{layer}.down")
    logits = F.linear(normalize(x, "final_norm"), weights["embedding"])
    return F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())
