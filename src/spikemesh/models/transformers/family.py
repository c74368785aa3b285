"""A causal language model of transformers as a `Family`. Its shapes and its memory need no torch in this process."""

from __future__ import annotations

import json
import logging
import math
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self

import msgspec

from spikemesh.errors import InvalidData, ModelMismatch, require_extras
from spikemesh.lm.family import Family, export_tokenizer, load_module
from spikemesh.lm.tokenizer.files import (
    CHAT_TEMPLATE,
    TOKENIZER,
    read_settings,
)
from spikemesh.lm.tokenizer.foreign import ModelTokenizer
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.lm.tokenizer.sandbox import Sandbox
from spikemesh.lm.train.config import DevicePlan, TensorRole, TrainConfig
from spikemesh.lm.train.pass_memory import Activations, estimate_dense_pass_bytes
from spikemesh.models.transformers.files import (
    CONFIG,
    FILE_NAMES,
    GENERATION_CONFIG,
    read_generation_config,
    read_stop_tokens,
)
from spikemesh.models.transformers.passed_configs import Trial, read_trial, save_trial
from spikemesh.models.transformers.progress import hide_progress_bars
from spikemesh.utils.config import BaseConfig
from spikemesh.utils.coordinates import TensorSpec, Vector
from spikemesh.utils.files.capacity import require_memory

if TYPE_CHECKING:
    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.train.modules import Forward

TRIALS = Sandbox("spikemesh.models.transformers.architecture", max_s=600, max_bytes=2 * 10**9)
"""Its limits include importing torch, which can take minutes on a new installation."""
TRIALS_LOCK = threading.RLock()


class TransformersConfig(BaseConfig, frozen=True, kw_only=True):
    """The `[model]` section. The architecture's own options are in its `config.json`."""

    pretrained: Annotated[bool, msgspec.Meta(description="If false, the run starts from random weights.")] = True
    assistant_only_loss: Annotated[
        bool, msgspec.Meta(description="If true, only the assistant's turns of a conversation count in the loss.")
    ] = False


@lru_cache(4)
def _try_config(config: str) -> Trial:
    trial = read_trial(config)
    if trial is None:
        trial = msgspec.convert(TRIALS.call(CONFIG, "try_config", config), Trial)
        save_trial(config, trial)
    full, small = trial
    for warning in full.warnings:
        logging.getLogger(__name__).warning("%s", warning)
    return full, small


class TransformersFamily(Family):
    """One of the library's built-in architectures. The constructor raises `InvalidData` for a hostile config.

    Attributes:
        fetch_weights: Returns the paths of the pretrained safetensors. Only the creator of a run has them.
    """

    name = "transformers"
    Config = TransformersConfig
    frozen_names = frozenset[str]()
    loops_over_time = False
    # These suit a long run from pretrained weights. `choose_defaults` adapts them to the model and the budget.
    defaults: ClassVar[Mapping[str, object]] = {
        "train.learning_rate": 2e-5,
        "train.min_lr_ratio": 0.1,
        "train.warmup_steps": 10,
        "train.batch_size": 4,
        "train.seq_len": 512,
        "train.inner_steps": 50,
        "train.budget_tokens": 10_000_000,
    }

    def __init__(self, config: TransformersConfig, files: Mapping[str, bytes] = {}) -> None:
        require_extras("train", "hf", what="a model of Hugging Face transformers")
        super().__init__(config, files)
        if not {CONFIG, TOKENIZER} <= files.keys() <= set(FILE_NAMES):
            hint = "Create the run from a folder or from the Hub (--model hf:OWNER/NAME)."
            raise InvalidData("the model lacks its config or its tokenizer, or has unknown files.", hint=hint)
        if config.assistant_only_loss and CHAT_TEMPLATE not in files:
            hint = f"Choose a chat model, or add a {CHAT_TEMPLATE} to a copy of this one."
            raise ModelMismatch("model.assistant_only_loss needs a chat template, but the model has none.", hint=hint)
        self.fetch_weights: Callable[[], list[Path]] = list
        settings = read_settings(files, CONFIG, dict[str, Any])
        with TRIALS_LOCK:
            try:
                self.architecture, self._shrunken = _try_config(json.dumps(settings))
            finally:
                TRIALS.stop()

        # A model that has never seen bf16 may rely on the three further bits of fp16, as Pythia's attention does.
        was_fp16 = "float16" in (settings.get("dtype"), settings.get("torch_dtype"))
        self.tolerates_bf16 = not (config.pretrained and was_fp16)

    def build(self) -> Any:
        from spikemesh.models.transformers.architecture import build_module

        return build_module(self.architecture.config)

    @cached_property
    def tokenizer(self) -> ModelTokenizer:
        return ModelTokenizer(self.files, self.vocab_size, read_stop_tokens(self.files))

    @property
    def chat_template(self) -> ChatTemplate | None:
        tokenizer = self.tokenizer  # Workers and `init` ask early, and so learn early that it is hostile.
        if CHAT_TEMPLATE not in self.files:
            return None
        return partial(tokenizer.render_chat, assistant_only=self.config.assistant_only_loss)

    @property
    def vocab_size(self) -> int:
        return self.architecture.vocab_size

    @cached_property
    def tensors(self) -> tuple[TensorSpec, ...]:
        shapes = sorted(self.architecture.shapes.items())
        return tuple(TensorSpec(name, shape, math.prod(shape), masked=False) for name, shape in shapes)

    @cached_property
    def roles(self) -> Mapping[str, TensorRole]:
        return self.architecture.roles

    def iter_initial_tensors(self, text: TokenizedText, *, seq_len: int, seed: int) -> Iterator[tuple[str, Any]]:
        if not self.config.pretrained:
            return super().iter_initial_tensors(text, seq_len=seq_len, seed=seed)
        return self.iter_pretrained_tensors()

    def iter_pretrained_tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield the name and the float32 values of each parameter in the files of `fetch_weights`."""
        from spikemesh.models.transformers.architecture import load_pretrained

        module = load_pretrained(self.architecture.config, self.fetch_weights())
        return ((name, values.detach().contiguous().numpy()) for name, values in module.named_parameters())

    def shrink(self) -> Self:
        small = type(self)(self.config, self.files)
        small.architecture = self._shrunken
        # It has the full width, and nodes that do not train run it without having made a plan.
        pass_bytes = small.estimate_pass_bytes(TrainConfig(seq_len=16), DevicePlan(micro_batch=8))
        require_memory(8 * small.num_parameters + pass_bytes, "checking this model")
        return small

    def prepare(self, module: Any, plan: DevicePlan) -> Forward:
        from spikemesh.lm.train.checkpointing import with_checkpointing
        from spikemesh.models.transformers.architecture import make_forward

        # The library's own checkpointing needs dropout to be on, and leaves autocast's copy of all weights in memory.
        if plan.checkpointing and self.architecture.has_checkpointing:
            return with_checkpointing(make_forward(module), module)
        return make_forward(module)

    def check_seq_len(self, seq_len: int) -> None:
        limit = self.architecture.context_length
        if 0 < limit < seq_len:
            raise ModelMismatch(f"train.seq_len is {seq_len}, but this model reads at most {limit} tokens at once.")

    def estimate_pass_bytes(self, train: TrainConfig, plan: DevicePlan) -> int:
        self.check_seq_len(train.seq_len)
        model = self.architecture
        layer_bytes = round(train.seq_len * (self._shrunken.token_bytes + self._shrunken.pair_bytes * train.seq_len))
        # The backward pass works on one further layer's worth of values.
        plain_bytes = (model.num_layers + 1) * layer_bytes
        checkpointed_bytes = model.num_layers * train.seq_len * 4 * model.width + 2 * layer_bytes
        activations = Activations(plain_bytes, checkpointed_bytes if model.has_checkpointing else None)
        sequence_logits = train.seq_len * model.vocab_size
        return model.buffer_bytes + estimate_dense_pass_bytes(self.tensors, activations, sequence_logits, plan)

    def export(self, theta: Vector, out: Path) -> None:
        """Write a folder for `from_pretrained`. It has only those settings of the run that this node has checked."""
        export_tokenizer(self, out)
        require_memory(4 * self.num_parameters, "this model")
        module: Any = load_module(self, theta)
        with hide_progress_bars():
            module.save_pretrained(out)

        # The library would translate the settings for its own version, which older ones and other tools misread.
        config = read_settings(self.files, CONFIG, dict[str, Any])
        config["architectures"] = [type(module).__name__]
        for key in config.keys() & {"dtype", "torch_dtype"}:
            config[key] = "float32"
        generation = read_generation_config(self.files)
        # Training ends each document with the tokenizer's EOS, even if the source has stopped only at other tokens.
        stop_tokens = read_stop_tokens(self.files)
        if untold := sorted(self.tokenizer.stop_tokens.difference(stop_tokens)):
            settings = generation if GENERATION_CONFIG in self.files else config
            settings["eos_token_id"] = [*stop_tokens, *untold] if stop_tokens else untold[0]
        (out / CONFIG).write_text(json.dumps(config, indent=2))
        (out / GENERATION_CONFIG).unlink(missing_ok=True)
        if GENERATION_CONFIG in self.files:
            (out / GENERATION_CONFIG).write_text(json.dumps(generation, indent=2))
