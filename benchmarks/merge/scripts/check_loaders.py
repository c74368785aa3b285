"""Runs where transformers, diffusers and PEFT are, and nothing of ours: makes tiny models, and loads what was merged.

    python in_ecosystem.py make FOLDER           inputs FOLDER/CASE/a and b, perhaps a base, by configurations, offline
    python in_ecosystem.py check FOLDER          each FOLDER/CASE/out-* by the library's own loader; prints JSON

Every element is compared with the active mean of the two inputs: of what both hold, or both changed in the base, the
mean in float64, rounded. Rows of embeddings and heads are compared by the tokens of the tokenizers that transformers
loads. An adapter made of two has to give the logits of PEFT with both active at once.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import diffusers
import peft
import torch
import transformers
from safetensors.torch import load_file, save_file

REMOTE_CONFIG = """
from transformers import PretrainedConfig
class TinyConfig(PretrainedConfig):
    model_type = "tiny_of_ours"
    def __init__(self, width=4, **rest):
        self.width = width
        super().__init__(**rest)
"""
REMOTE_MODEL = """
import torch
from transformers import PreTrainedModel
from .configuration_tiny import TinyConfig
class TinyModel(PreTrainedModel):
    config_class = TinyConfig
    def __init__(self, config):
        super().__init__(config)
        self.line = torch.nn.Linear(config.width, config.width)
        self.post_init()
    def forward(self, x):
        return self.line(x)
"""
TEMPLATE = "{% for message in messages %}{{ message['content'] }}{% endfor %}"
WORDS = [f"w{number}" for number in range(1, 32)]
ROWS_OF_TOKENS = ("model.embed_tokens.weight", "lm_head.weight")


def llama(tied: bool, num_tokens: int = 32) -> transformers.PreTrainedModel:
    config = transformers.LlamaConfig(
        vocab_size=num_tokens,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=tied,
    )
    return transformers.LlamaForCausalLM(config).bfloat16()


def unet() -> diffusers.ModelMixin:
    return diffusers.UNet2DModel(
        sample_size=8,
        block_out_channels=(8, 8),
        layers_per_block=1,
        norm_num_groups=2,
        down_block_types=("DownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "UpBlock2D"),
    )


def adapter(base: Path, rank: int, targets: Sequence[str]) -> peft.PeftModel:
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    config = peft.LoraConfig(r=rank, target_modules=[*targets], init_lora_weights=False, task_type="CAUSAL_LM")
    return peft.get_peft_model(model, config)


def tokenizer(words: Sequence[str], added: Sequence[str]) -> transformers.PreTrainedTokenizerFast:
    from tokenizers import Tokenizer, models, pre_tokenizers

    ids = {word: number for number, word in enumerate(["<unk>", *words])}
    by_words = Tokenizer(models.WordLevel(ids, unk_token="<unk>"))
    by_words.pre_tokenizer = pre_tokenizers.Whitespace()
    by_words.add_tokens([*added])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=by_words, unk_token="<unk>", chat_template=TEMPLATE)


def save_remote(place: Path) -> None:
    """A model that only its own code can load."""
    state = torch.nn.Linear(4, 4).state_dict()
    place.mkdir(parents=True)
    save_file({f"line.{name}": tensor for name, tensor in state.items()}, place / "model.safetensors")
    (place / "configuration_tiny.py").write_text(REMOTE_CONFIG)
    (place / "modeling_tiny.py").write_text(REMOTE_MODEL)
    classes = {"AutoConfig": "configuration_tiny.TinyConfig", "AutoModel": "modeling_tiny.TinyModel"}
    config = {"model_type": "tiny_of_ours", "width": 4, "auto_map": classes, "dtype": "float32"}
    (place / "config.json").write_text(json.dumps(config))


def save_llama(place: Path, tied: bool, words: Sequence[str] = WORDS, added: Sequence[str] = ()) -> None:
    llama(tied, 1 + len(words) + len(added)).save_pretrained(place)
    tokenizer(words, added).save_pretrained(place)


def make(root: Path) -> None:
    torch.manual_seed(9)
    llama(False).save_pretrained(root / "base")
    for seed, name in enumerate("ab"):
        torch.manual_seed(seed)
        save_llama(root / "llama" / name, False)
        save_llama(root / "tied" / name, True)
        torch.save(llama(True).state_dict(), _folder(root / "bin" / name) / "pytorch_model.bin")
        llama(True).config.save_pretrained(root / "bin" / name)
        save_remote(root / "remote" / name)
        unet().save_pretrained(root / "unet" / name)
        unet().half().save_pretrained(root / "variant" / name, variant="fp16")
    adapter(root / "base", 2, ["q_proj"]).save_pretrained(root / "adapter" / "a")
    adapter(root / "base", 4, ["q_proj", "v_proj"]).save_pretrained(root / "adapter" / "b")
    for name, words, added in (
        ("base", WORDS, []),
        ("a", WORDS[::-1], ["<a>", "<both>"]),
        ("b", [*WORDS[5:], "new"], ["<both>", "<b>", "<bb>"]),
    ):
        save_llama(root / "words" / name, False, words)
        save_llama(root / "added" / name, False, added=added)


def _folder(path: Path) -> Path:
    path.mkdir(parents=True)
    return path


def tokens_of(folder: Path) -> list[str]:
    """Those of the tokenizer in a folder, by their ids; none if there is no tokenizer."""
    if not (folder / "tokenizer.json").exists():
        return []
    ids = transformers.AutoTokenizer.from_pretrained(folder).get_vocab()
    return sorted(ids, key=ids.__getitem__)


def tensors(folder: Path, tokens: Sequence[str]) -> dict[str, torch.Tensor]:
    """What is in a folder, with a row for each of `tokens`: NaN where it has no such token."""
    files = [*folder.glob("*.safetensors")]
    found = {name: tensor for file in files for name, tensor in load_file(file).items()}
    found = found or torch.load(folder / "pytorch_model.bin", weights_only=True)
    own = {token: number for number, token in enumerate(tokens_of(folder))}
    for name in ROWS_OF_TOKENS if tokens else ():
        if name in found:
            nothing = torch.full_like(found[name][0], torch.nan)
            found[name] = torch.stack([found[name][own[token]] if token in own else nothing for token in tokens])
    return found


def expected(case: Path, dtype: torch.dtype | None, inputs: str, tokens: Sequence[str]) -> dict[str, torch.Tensor]:
    both = [tensors(case / name, tokens) for name in inputs]
    base = tensors(case / "base", tokens) if (case / "base").exists() else {}
    result = {}
    for name, first in both[0].items():
        values = torch.stack([one[name].double() for one in both])
        start = base.get(name, torch.zeros_like(first)).double().nan_to_num()
        held = ~values.isnan() & (values != start)
        changes = torch.where(held, values - start, 0).sum(0) / held.sum(0).clamp(min=1)
        result[name] = (start + changes).to(dtype or first.dtype)
    return result


def loaded_transformers(out: Path, **options: Any) -> tuple[torch.nn.Module, dict[str, Any]]:
    kind = transformers.AutoModel if options else transformers.AutoModelForCausalLM
    model, told = kind.from_pretrained(out, output_loading_info=True, **options)
    return model, {key: sorted(map(str, told[key])) for key in ("missing_keys", "unexpected_keys", "mismatched_keys")}


def loaded_diffusers(out: Path, **options: Any) -> tuple[torch.nn.Module, dict[str, Any]]:
    model, told = diffusers.UNet2DModel.from_pretrained(out, output_loading_info=True, **options)
    return model, {key: sorted(map(str, told[key])) for key in ("missing_keys", "unexpected_keys")}


def loaded_peft(*adapters: Path) -> tuple[torch.nn.Module, dict[str, Any]]:
    """The base with these adapters, all of them active."""
    base = transformers.AutoModelForCausalLM.from_pretrained(adapters[0].parents[1] / "base")
    model = peft.PeftModel.from_pretrained(base, adapters[0])
    for adapter in adapters[1:]:
        model.load_adapter(adapter, adapter_name=adapter.name)
    model.base_model.set_adapter(["default", *(adapter.name for adapter in adapters[1:])])
    return model, {}


LOADERS: dict[str, Callable[[Path], tuple[torch.nn.Module, dict[str, Any]]]] = {
    "llama": loaded_transformers,
    "tied": loaded_transformers,
    "words": loaded_transformers,
    "added": loaded_transformers,
    "bin": loaded_transformers,
    "remote": lambda out: loaded_transformers(out, trust_remote_code=True),
    "unet": loaded_diffusers,
    "variant": lambda out: loaded_diffusers(out, variant="fp16", torch_dtype=torch.float16),
    "adapter": loaded_peft,
}
DTYPES = {"f32": torch.float32, "f16": torch.float16, "bf16": torch.bfloat16}


@torch.no_grad()
def logits(model: torch.nn.Module) -> torch.Tensor:
    return model.eval().float()(torch.arange(32).reshape(4, 8)).logits


def check(case: Path, out: Path) -> dict[str, Any]:
    """What the loader makes of one folder: elements that are not the active mean, keys that it missed, and the rest."""
    _, inputs, *how = out.name.split("-")
    model, told = LOADERS[case.name](out)
    if case.name == "adapter" and len(inputs) > 1:
        together = logits(loaded_peft(*(case / name for name in inputs))[0])
        return {"logits": float((logits(model) - together).abs().max() / together.abs().max())}
    tokens = tokens_of(out)
    dtype = next((DTYPES[word] for word in how if word in DTYPES), None)
    state = model.state_dict()
    if case.name == "adapter":
        state = peft.get_peft_model_state_dict(model)
    wanted = expected(case, dtype, inputs, tokens)
    absent = sorted(wanted.keys() - state.keys())
    apart = sum(int((state[name] != tensor).sum()) for name, tensor in wanted.items() if name in state)
    types = sum(state[name].dtype != tensor.dtype for name, tensor in wanted.items() if name in state)
    said = {"apart": apart, "absent": len(absent), "types": types, "keys": sum(map(len, told.values()))}
    if case.name in ("tied", "bin"):
        same = model.get_input_embeddings().weight is model.get_output_embeddings().weight
        said["untied"] = int(not same)
    if tokens:
        sources = [set(tokens_of(case / name)) for name in ("base", *inputs) if (case / name).exists()]
        words = transformers.AutoTokenizer.from_pretrained(out)
        is_whole = set(tokens) == (set.union(*sources) if "union" in how else sources[0])
        is_right = words(" ".join(tokens))["input_ids"] == [*range(len(tokens))]
        text = words.apply_chat_template([{"role": "user", "content": "w3"}], tokenize=False)
        said["tokenizer"] = int(not (is_whole and is_right and text == "w3"))
    return said


def main() -> None:
    what, root = sys.argv[1], Path(sys.argv[2])
    if what == "make":
        make(root)
        return
    for out in sorted(root.glob("*/out-*")):
        print(json.dumps({"case": out.parent.name, "out": out.name[4:], **check(out.parent, out)}), flush=True)


if __name__ == "__main__":
    main()
