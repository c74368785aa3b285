"""Do the work of one of spikemesh's commands in the plainest way that Hugging Face's libraries offer.

python peers.py FUNCTION ARGUMENT...
"""

import sys
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer


def load(source: str) -> tuple[Any, Any]:
    return AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32), AutoTokenizer.from_pretrained(source)


def copy(source: str, out: str) -> None:
    for part in load(source):
        part.save_pretrained(out)


def create(text: str, out: str, *sizes: str) -> None:
    """Learn a tokenizer, and save a new Llama with about the given number of parameters."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    vocab_size, num_layers, num_parameters = map(int, sizes)
    width = 32
    while 2 * vocab_size * (width + 32) + 12 * num_layers * (width + 32) ** 2 <= num_parameters:
        width += 32
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train([text], vocab_size, show_progress=False)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer).save_pretrained(out)  # type: ignore[no-untyped-call]
    layer_parameters = (num_parameters - 2 * vocab_size * width) // num_layers
    values = {
        "vocab_size": vocab_size,
        "hidden_size": width,
        "intermediate_size": (layer_parameters - 4 * width**2) // (3 * width),
        "num_hidden_layers": num_layers,
        "num_attention_heads": width // 32,
    }
    LlamaForCausalLM(LlamaConfig.from_dict(values)).save_pretrained(out)


def step(source: str, text: str, num_tokens: str) -> None:
    model, tokenizer = load(source)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    tokens = tokenizer(Path(text).read_text(), return_tensors="pt").input_ids[:, : int(num_tokens)]
    model.train()(tokens, labels=tokens).loss.backward()
    optimizer.step()


@torch.no_grad()
def evaluate(source: str, text: str, seq_len: str) -> None:
    model, tokenizer = load(source)
    tokens = tokenizer(Path(text).read_text(), return_tensors="pt").input_ids
    print([float(model(part, labels=part).loss) for part in tokens.split(int(seq_len), dim=1)])


def generate(source: str, prompt: str, num_bytes: str) -> None:
    from transformers import StoppingCriteriaList

    model, tokenizer = load(source)

    def is_complete(tokens: torch.Tensor, _: object) -> torch.Tensor:
        return torch.tensor([len(tokenizer.decode(tokens[0]).encode()) >= len(prompt) + int(num_bytes)])

    torch.manual_seed(0)
    tokens = tokenizer(prompt, return_tensors="pt").input_ids
    criteria = StoppingCriteriaList([is_complete])
    output = model.generate(tokens, do_sample=True, max_new_tokens=int(num_bytes), stopping_criteria=criteria)
    print(tokenizer.decode(output[0]))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
