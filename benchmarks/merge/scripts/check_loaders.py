"""Create tiny Hugging Face models, and check their merges with each library's own loader.

This script does not import spikemesh, so that its expected values are independent:

    python check_loaders.py make FOLDER    writes the inputs FOLDER/CASE/a and b
    python check_loaders.py check FOLDER   loads each FOLDER/CASE/out-* and prints one line of JSON

Every element is compared with the active mean: the float64 mean over the inputs that are nonzero there, rounded to the
output dtype.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import diffusers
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
WORDS = [f"w{index}" for index in range(1, 32)]


def make_llama(tied: bool) -> transformers.PreTrainedModel:
    config = transformers.LlamaConfig(
        vocab_size=1 + len(WORDS),
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=tied,
    )
    return transformers.LlamaForCausalLM(config).bfloat16()


def make_unet() -> diffusers.ModelMixin:
    return diffusers.UNet2DModel(
        sample_size=8,
        block_out_channels=(8, 8),
        layers_per_block=1,
        norm_num_groups=2,
        down_block_types=("DownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "UpBlock2D"),
    )


def make_tokenizer() -> transformers.PreTrainedTokenizerFast:
    from tokenizers import Tokenizer, models, pre_tokenizers

    ids = {word: index for index, word in enumerate(["<unk>", *WORDS])}
    word_level = Tokenizer(models.WordLevel(ids, unk_token="<unk>"))
    word_level.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=word_level, unk_token="<unk>", chat_template=TEMPLATE)


def save_remote(folder: Path) -> None:
    """Save a model that can be loaded only with `trust_remote_code`."""
    state = torch.nn.Linear(4, 4).state_dict()
    folder.mkdir(parents=True)
    save_file({f"line.{name}": tensor for name, tensor in state.items()}, folder / "model.safetensors")
    (folder / "configuration_tiny.py").write_text(REMOTE_CONFIG)
    (folder / "modeling_tiny.py").write_text(REMOTE_MODEL)
    classes = {"AutoConfig": "configuration_tiny.TinyConfig", "AutoModel": "modeling_tiny.TinyModel"}
    config = {"model_type": "tiny_of_ours", "width": 4, "auto_map": classes, "dtype": "float32"}
    (folder / "config.json").write_text(json.dumps(config))


def save_llama(folder: Path, tied: bool) -> None:
    make_llama(tied).save_pretrained(folder)
    make_tokenizer().save_pretrained(folder)


def make(root: Path) -> None:
    for seed, name in enumerate("ab"):
        torch.manual_seed(seed)
        save_llama(root / "llama" / name, False)
        save_llama(root / "tied" / name, True)
        torch.save(make_llama(True).state_dict(), _make_folder(root / "bin" / name) / "pytorch_model.bin")
        make_llama(True).config.save_pretrained(root / "bin" / name)
        save_remote(root / "remote" / name)
        make_unet().save_pretrained(root / "unet" / name)
        make_unet().half().save_pretrained(root / "variant" / name, variant="fp16")


def _make_folder(path: Path) -> Path:
    path.mkdir(parents=True)
    return path


def read_tokens(folder: Path) -> list[str]:
    """Return the tokens of a folder's tokenizer in the order of their ids, or an empty list without a tokenizer."""
    if not (folder / "tokenizer.json").exists():
        return []
    ids = transformers.AutoTokenizer.from_pretrained(folder).get_vocab()
    return sorted(ids, key=ids.__getitem__)


def load_tensors(folder: Path) -> dict[str, torch.Tensor]:
    state = {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}
    return state or torch.load(folder / "pytorch_model.bin", weights_only=True)


def compute_expected(case: Path, dtype: torch.dtype | None, inputs: str) -> dict[str, torch.Tensor]:
    """Compute the active mean of the inputs. `inputs` has one letter per input folder."""
    sources = [load_tensors(case / name) for name in inputs]
    result = {}
    for name, first in sources[0].items():
        values = torch.stack([source[name].double() for source in sources])
        num_active = (values != 0).sum(0).clamp(min=1)
        result[name] = (values.sum(0) / num_active).to(dtype or first.dtype)
    return result


def load_transformers(out: Path, **options: Any) -> tuple[torch.nn.Module, dict[str, Any]]:
    model_class = transformers.AutoModel if options else transformers.AutoModelForCausalLM
    model, loading_info = model_class.from_pretrained(out, output_loading_info=True, **options)
    return model, {
        key: sorted(map(str, loading_info[key])) for key in ("missing_keys", "unexpected_keys", "mismatched_keys")
    }


def load_diffusers(out: Path, **options: Any) -> tuple[torch.nn.Module, dict[str, Any]]:
    model, loading_info = diffusers.UNet2DModel.from_pretrained(out, output_loading_info=True, **options)
    return model, {key: sorted(map(str, loading_info[key])) for key in ("missing_keys", "unexpected_keys")}


LOADERS: dict[str, Callable[[Path], tuple[torch.nn.Module, dict[str, Any]]]] = {
    "llama": load_transformers,
    "tied": load_transformers,
    "bin": load_transformers,
    "remote": lambda out: load_transformers(out, trust_remote_code=True),
    "unet": load_diffusers,
    "variant": lambda out: load_diffusers(out, variant="fp16", torch_dtype=torch.float16),
}
DTYPES = {"f32": torch.float32, "f16": torch.float16, "bf16": torch.bfloat16}


def check(case: Path, out: Path) -> dict[str, Any]:
    """Load one merged folder, and count each kind of error in it."""
    _, inputs, *suffixes = out.name.split("-")
    model, loading_info = LOADERS[case.name](out)
    tokens = read_tokens(out)
    dtype = next((DTYPES[word] for word in suffixes if word in DTYPES), None)
    state = model.state_dict()
    expected_state = compute_expected(case, dtype, inputs)
    missing = sorted(expected_state.keys() - state.keys())
    num_wrong = sum(int((state[name] != tensor).sum()) for name, tensor in expected_state.items() if name in state)
    num_wrong_dtypes = sum(
        state[name].dtype != tensor.dtype for name, tensor in expected_state.items() if name in state
    )
    errors = {
        "wrong_elements": num_wrong,
        "missing_tensors": len(missing),
        "wrong_dtypes": num_wrong_dtypes,
        "wrong_keys": sum(map(len, loading_info.values())),
    }
    if case.name in ("tied", "bin"):
        is_tied = model.get_input_embeddings().weight is model.get_output_embeddings().weight
        errors["untied"] = int(not is_tied)
    if tokens:
        merged_tokenizer = transformers.AutoTokenizer.from_pretrained(out)
        has_all_tokens = tokens == ["<unk>", *WORDS]
        has_right_ids = merged_tokenizer(" ".join(tokens))["input_ids"] == [*range(len(tokens))]
        text = merged_tokenizer.apply_chat_template([{"role": "user", "content": "w3"}], tokenize=False)
        errors["tokenizer"] = int(not (has_all_tokens and has_right_ids and text == "w3"))
    return errors


def main() -> None:
    action = sys.argv[1]
    root = Path(sys.argv[2])
    if action == "make":
        make(root)
        return
    for out in sorted(root.glob("*/out-*")):
        print(json.dumps({"case": out.parent.name, "out": out.name[4:], **check(out.parent, out)}), flush=True)


if __name__ == "__main__":
    main()
