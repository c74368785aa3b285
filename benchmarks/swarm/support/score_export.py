"""Print the total loss in nats of an exported model, with only transformers and in the windows of `spikemesh eval`.

python -P score_export.py FOLDER SEQ_LEN < documents.json
"""

from __future__ import annotations

import json
import sys

import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM, AutoTokenizer


@torch.no_grad()
def compute_total_nats(folder: str, documents: list[str], seq_len: int) -> float:
    model = AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    # A document follows the BOS token if the tokenizer adds one, and otherwise the EOS token.
    adds_bos = tokenizer.encode("text")[0] == tokenizer.bos_token_id
    first_token = tokenizer.bos_token_id if adds_bos else tokenizer.eos_token_id
    total_nats = 0.0
    for document in documents:
        tokens = torch.tensor([first_token, *tokenizer.encode(document, add_special_tokens=False)])
        for start in range(0, len(tokens) - 1, seq_len):
            window = tokens[start : start + seq_len + 1]
            logits = model(window[None, :-1]).logits[0]
            total_nats += F.cross_entropy(logits, window[1:], reduction="sum").item()
    return total_nats


if __name__ == "__main__":
    print(compute_total_nats(sys.argv[1], json.load(sys.stdin), int(sys.argv[2])))
    assert "spikemesh" not in sys.modules
