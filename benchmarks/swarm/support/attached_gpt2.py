"""Fine-tune all of distilgpt2, and print as JSON how long `spikemesh.attach` blocked the loop and the peak memory.

With the run "none", the loop is not attached.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import time
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import spikemesh
from spikemesh.utils.system.memory import peak_rss_bytes

BASE_MODEL = "distilbert/distilgpt2"
BATCH_SIZE = 2
SEQ_LEN = 64


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("run")
    parser.add_argument("--shard", type=int, nargs=2, default=(0, 1))
    parser.add_argument("--steps", type=int)
    args = parser.parse_args()
    tokens = torch.tensor(AutoTokenizer.from_pretrained(BASE_MODEL)(" ".join(topics.values()), verbose=False).input_ids)
    sequences = tokens.unfold(0, SEQ_LEN, SEQ_LEN).tensor_split(args.shard[1])[args.shard[0]]
    model = AutoModelForCausalLM.from_pretrained(BASE_MODEL).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    hook_starts_s = list[float]()
    blocked_s = list[float]()
    optimizer.register_step_post_hook(lambda *_: hook_starts_s.append(time.monotonic()))  # It runs before spikemesh's.
    with contextlib.nullcontext() if args.run == "none" else spikemesh.attach(model, optimizer, args.run):
        start_s = time.monotonic()
        for _ in range(args.steps):
            batch = sequences[torch.randint(len(sequences), (BATCH_SIZE,))]
            model(batch, labels=batch).loss.backward()
            optimizer.step()
            blocked_s.append(time.monotonic() - hook_starts_s[-1])
            optimizer.zero_grad()
        result = {"blocked_s": blocked_s, "loop_s": time.monotonic() - start_s, "loop_peak_bytes": peak_rss_bytes()}
    result |= {"exit_s": time.monotonic() - start_s - result["loop_s"], "peak_bytes": peak_rss_bytes()}
    print(json.dumps(result | {"num_parameters": model.num_parameters()}))


if __name__ == "__main__":
    main()
