"""Reduce a `config.json` to the settings that may change what a model computes from its tensors.

No list of such settings could be complete, so every key counts unless it is known to be harmless. Versions of
transformers write the same model in different ways, which are brought into one form here.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

HARMLESS = re.compile(
    r"""
    # Where the file comes from, and how a library loads and runs it.
    _.* | (transformers|diffusers|unsloth)_version | name_or_path | architectures | auto_map | (torch_)?dtype
    | unsloth_fixed | transformers\.js_config | is_llama_config
    | use_cache | cache_implementation | (use_)?flash_att\w+ | attn_implementation | pretraining_tp | torchscript
    | use_bfloat16 | tf_legacy_loss | return_dict\w* | output_(attentions|hidden_states|scores|past|router_logits)
    | chunk_size_feed_forward | reorder_and_upcast_attn | tokenizer_class | task_specific_params | finetuning_task
    # Training. The last line is for spikemesh's own model.
    | \w*(dropout|pdrop|layerdrop)(_prob|_rate)? | drop_path_rate | init(ializer)?_(range|factor|std)
    | gradient_checkpointing | \w+_loss_coef | problem_type
    | rate_init | ff_rate_init | beta_init | surrogate_slope
    # Generation. `chat.py` keeps the stop tokens.
    | (forced_)?(bos|eos|pad|sep)_token_id | (max|min)_length | do_sample | temperature | top_[kp] | typical_p | prefix
    | num_(beams|beam_groups|return_sequences) | (repetition|length|diversity|exponential_decay_length)_penalty
    | early_stopping | \w*no_repeat_ngram_size | bad_words_ids | \w*suppress_tokens | remove_invalid_values
    # What shows in the tensors' names and shapes, or has a check of its own.
    | vocab_size | hidden_size | intermediate_size | num_hidden_layers | num_key_value_heads | head_dim
    | n_(embd|inner|layer|positions|ctx) | (attention|mlp)_bias | tie_(word_embeddings|encoder_decoder)
    | id2label | label2id | label_names | num_(labels|classes)
    """,
    re.VERBOSE,
)
DEFAULTS: Mapping[str, object] = {
    "rope_theta": 10000,
    "rope_type": "default",
    "partial_rotary_factor": 1,
    "position_embedding_type": "absolute",
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "is_decoder": False,
    "is_encoder_decoder": False,
    "add_cross_attention": False,
}
"""What a config means if it lacks one of these keys. Only some versions of transformers write them."""
NULL_TURNS_OFF = ("sliding_window", "softcapping")
"""The ends of keys whose default may be a number. For any other key, null is the same as no value."""
OLD_NAMES = {"rotary_emb_base": "rope_theta", "rotary_pct": "partial_rotary_factor"}
ACTIVATION_ALIASES = {"gelu_new": "gelu", "gelu_fast": "gelu", "gelu_pytorch_tanh": "gelu", "swish": "silu"}
MAX_DEPTH = 4
"""A deeper section is compared as a whole."""


class _NotSet:
    def __repr__(self) -> str:
        return "not set"


NOT_SET = _NotSet()


def find_difference(one: Mapping[str, object], other: Mapping[str, object]) -> tuple[str, object, object] | None:
    """Return the dotted name and the two values of a setting by which two configs may compute different things."""
    first = _flatten(one)
    second = _flatten(other)
    for name in sorted(first.keys() | second.keys()):
        default = DEFAULTS.get(name.rpartition(".")[2], NOT_SET)
        value = first.get(name, default)
        other_value = second.get(name, default)
        if value != other_value and repr(value) != repr(other_value):  # NaN differs from itself.
            return name, value, other_value
    return None


def _flatten(config: Mapping[str, object], depth: int = 0) -> dict[str, object]:
    settings: dict[str, object] = {}
    for key, value in _normalize(config).items():
        if HARMLESS.fullmatch(key) or (value is None and not key.endswith(NULL_TURNS_OFF)):
            continue
        if isinstance(value, dict) and depth < MAX_DEPTH:
            settings |= {f"{key}.{name}": inner for name, inner in _flatten(value, depth + 1).items()}
        else:
            settings[key] = ACTIVATION_ALIASES.get(value, value) if isinstance(value, str) else value
    return settings


def _normalize(config: Mapping[str, object]) -> dict[str, object]:
    """Give one section the form that it has in any version, and leave out what its other settings turn off."""
    values = {OLD_NAMES.get(key, key): value for key, value in config.items()}

    # transformers 5 has moved `rope_theta` and the contents of `rope_scaling` into `rope_parameters`.
    rope: dict[str, object] = {}
    for section in (values.pop("rope_scaling", None), values.pop("rope_parameters", None)):
        rope |= section if isinstance(section, dict) else {}
    if "type" in rope:
        rope.setdefault("rope_type", rope.pop("type"))
    for key in rope.keys() & {"rope_theta", "rope_type", "partial_rotary_factor"}:
        values[key] = rope.pop(key)
    if values.get("rope_type", "default") in ("default", "linear", "llama3"):  # The other types scale by the length.
        values.pop("max_position_embeddings", None)
    if rope:
        values["rope_scaling"] = rope

    if values.get("use_sliding_window") is False:
        for key in ("use_sliding_window", "sliding_window", "max_window_layers"):
            values.pop(key, None)
    layer_types = values.get("layer_types")
    if isinstance(layer_types, list) and all(kind == "full_attention" for kind in layer_types):
        del values["layer_types"]
    return values
