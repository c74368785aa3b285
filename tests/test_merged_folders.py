"""transformers and diffusers load the folders that `spikemesh merge` writes.

Every element is compared with the active mean: the float64 mean over the inputs that are nonzero there, rounded to the
output dtype.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import diffusers
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from tests.ui.cli.conftest import Run, run  # noqa: F401  a command in this process

pytestmark = pytest.mark.long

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


def save_pickled(folder: Path) -> None:
    """Save a file that contains both the tied head and the embedding."""
    model = make_llama(tied=True)
    model.config.save_pretrained(folder)
    torch.save(model.state_dict(), folder / "pytorch_model.bin")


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


SAVERS = {
    "llama": partial(save_llama, tied=False),
    "tied": partial(save_llama, tied=True),
    "bin": save_pickled,
    "remote": save_remote,
    "unet": lambda folder: make_unet().save_pretrained(folder),
    "variant": lambda folder: make_unet().half().save_pretrained(folder, variant="fp16"),
}
LOADERS = {
    "remote": partial(transformers.AutoModel.from_pretrained, trust_remote_code=True),
    "unet": diffusers.UNet2DModel.from_pretrained,
    "variant": partial(diffusers.UNet2DModel.from_pretrained, variant="fp16", torch_dtype=torch.float16),
}
DTYPES = {"f32": torch.float32, "f16": torch.float16, "bf16": torch.bfloat16}
MERGES = [
    *((case, "ab", "") for case in SAVERS),
    *((case, "ab", "--shard-size 2KB") for case in ("llama", "unet", "variant")),
    ("llama", "ab", "--dtype f32"),
    ("llama", "a", "--dtype f16"),
    ("tied", "ab", "--shard-size 2KB --dtype f32"),
    ("remote", "ab", "--dtype bf16"),
]


@pytest.fixture(autouse=True)
def remote_code_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep remote code out of the developer's home folder."""
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "modules"))


@pytest.mark.parametrize(("case", "inputs", "options"), MERGES)
def test_merged_folder_loads(run: Run, tmp_path: Path, case: str, inputs: str, options: str) -> None:  # noqa: F811
    for seed, name in enumerate(inputs):
        torch.manual_seed(seed)
        SAVERS[case](tmp_path / name)
    out = tmp_path / "merged"
    code, _, error = run("merge", *(tmp_path / name for name in inputs), "-o", out, *options.split())
    assert code == 0, error

    load = LOADERS.get(case, transformers.AutoModelForCausalLM.from_pretrained)
    model, problems = load(out, output_loading_info=True)
    assert not any(problems.values())
    dtype = DTYPES.get(options.partition("--dtype ")[2])
    for name, expected in compute_expected(tmp_path, dtype, inputs).items():
        torch.testing.assert_close(model.state_dict()[name], expected, rtol=0, atol=0)
    if case in ("tied", "bin"):
        assert model.get_input_embeddings().weight is model.get_output_embeddings().weight
    if case in ("llama", "tied"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(out)
        assert tokenizer(" ".join(["<unk>", *WORDS]))["input_ids"] == list(range(len(tokenizer)))
        assert tokenizer.apply_chat_template([{"role": "user", "content": "w3"}], tokenize=False) == "w3"
