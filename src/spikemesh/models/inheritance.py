"""Read what a new run takes over from a trained model, for `spikemesh init --from`.

A model file passes on its weights and its config, which includes the tokenizer. An earlier run also passes on its
training config, its node's options, and what `earlier_run.py` reads. A spiking model grows if the preset or the
overrides ask for a larger shape (see `spiking/model/growth.py`).
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from spikemesh.errors import DataError, InvalidData, join_sentences
from spikemesh.lm.create import NamedTensors
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.listing import DEFAULT_COLUMN
from spikemesh.lm.evaluator import make_eval_options
from spikemesh.lm.family import Family, FamilyConfig
from spikemesh.lm.presets import PRESET_NAMES, Preset, build_preset, flatten_sections, load_preset
from spikemesh.lm.reference import SEQ_LEN, compute_reference_losses, losses_agree
from spikemesh.lm.registry import read_family
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.models.earlier_run import EarlierRun
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, ModelWeights
from spikemesh.models.spiking.model.growth import can_grow, find_closest_shape, get_shape, iter_grown_tensors
from spikemesh.models.transformers.family import TransformersFamily
from spikemesh.models.transformers.source import choose_defaults
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import PERMISSION_OPTIONS, decode_dataset
from spikemesh.run.create import read_inherited_options
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.utils.coordinates import Vector, iter_spans
from spikemesh.utils.progress import Progress

MAX_SHORT_SHARE = 1 / 2
"""A run is short if its budget is at most this share of the tokens that the earlier one has trained."""


@dataclass(frozen=True)
class PretrainedModel:
    """The trained weights that a new run starts from, and the configs that the new run will use."""

    configs: Preset
    tensors: NamedTensors
    """The weights, which can be read once."""
    preset: str | Path | None
    """The preset that supplied the training config. None if it comes from the earlier run."""

    @classmethod
    def read(
        cls,
        source: Path,
        earlier: EarlierRun | None,
        preset: str | Path | None,
        overrides: Mapping[str, object],
        *,
        public: bool,
        on_notice: Callable[[Notice], None],
    ) -> PretrainedModel:
        """Read a trained model and resolve the configs for continuing its training.

        Args:
            source: A run's folder, one of its restore points, or a model file.
            earlier: The run in `source`. None for a model file.
            preset: The preset that supplies the training config, and a spiking model's shape if it has a section
                `[model]`. If None, the new run takes the training config of the run in `source`, or that of the closest
                built-in preset if `source` is a model file.
            overrides: Config values to replace. They must not change the model's predictions.
            public: Whether the new run is public.
            on_notice: Is told if the model grows, or if it cannot take the shape of `preset`, not being a spiking one.

        Raises:
            ValueError: If the overrides do not fit the weights, or a spiking model cannot grow to the new shape.
            TicketError: If `source` has no model.
            InvalidData: If the file does not contain a spikemesh model.
        """
        # Computing a run's weights is slow, so they are read only after the preset and the overrides are checked.
        file_weights = None
        if earlier is not None:
            family = read_family(earlier.genesis)
        else:
            file_weights = _read_spiking_file(source)
            family = SpikingFamily(file_weights.config)
        config = family.config
        if isinstance(config, FamilyConfig) and overrides.get("model.merges", config.merges) != config.merges:
            raise ValueError(
                f"the weights of {source} belong to its tokenizer of {len(family.tokenizer):,} tokens, so model.merges "
                "cannot be changed. To use another tokenizer, start from new weights"
            )
        source_values = flatten_sections({"model": config.to_dict()})
        is_users_preset = preset is not None
        if preset is None and earlier is not None:
            source_values |= earlier.inherit_config(public=public)
        else:
            preset = preset or find_closest_preset(config)
            if preset in PRESET_NAMES and not isinstance(family, SpikingFamily):
                raise ValueError(f"the preset {preset} describes a spiking model. Omit it, or pass a TOML file")
            configs = load_preset(preset, {}, type(family), family.files)
            if isinstance(family, TransformersFamily):
                defaults = choose_defaults(family, configs.train)
                configs = load_preset(preset, {}, type(family), family.files, defaults=defaults)
            if is_users_preset and _asks_for_other_shape(configs, family):
                if isinstance(family, SpikingFamily):
                    source_values |= flatten_sections({"model": get_shape(configs.model)})
                else:
                    on_notice(_describe_kept_shape(source, preset))
            source_values |= flatten_sections({"train": configs.train.to_dict(), "outer": configs.outer.to_dict()})
            if earlier is not None and configs.train.step_size == 1:  # It was measured for the family's optimizers.
                source_values["train.step_size"] = earlier.genesis.train["step_size"]
        configs = build_preset({**source_values, **overrides}, type(family), family.files)
        grows = isinstance(family, SpikingFamily) and get_shape(configs.model) != get_shape(config)
        before_growth = SpikingFamily(configs.model.replace(**get_shape(config))) if grows else configs.family
        if not _compute_the_same(before_growth, family):
            new = {name: value for name, value in overrides.items() if source_values.get(name, value) != value}
            old = {name: source_values[name] for name in new}
            raise ValueError(
                f"the weights of {source} are for {_format_values(old)} and do not fit {_format_values(new)}"
            )
        if not (is_users_preset or grows or "train.learning_rate" in overrides):
            # A model file does not say for how long it has trained, so its preset's budget stands in.
            usual_tokens = int(str(source_values["train.budget_tokens"]))
            trained_tokens = usual_tokens if earlier is None else earlier.records.num_merged_tokens
            configs = _fit_learning_rate(configs, trained_tokens, on_notice)
        if grows:
            _check_growth(source, config, configs.model)
            on_notice(_describe_growth(family, configs.family))
            weights = file_weights or ModelWeights.from_flat(config, read_merged_weights(source).theta)
            return cls(configs, iter_grown_tensors(weights, configs.model), preset)
        if file_weights is None:
            return cls(configs, _iter_tensors(family, read_merged_weights(source).theta), preset)
        return cls(configs, ((name, file_weights.get_floats(name)) for name in file_weights.tensors), preset)


def _fit_learning_rate(configs: Preset, trained_tokens: int, on_notice: Callable[[Notice], None]) -> Preset:
    """Lower an inherited rate if the new run is shorter than the old one, and so could not recover from the peak.

    The rate falls with the square root of their ratio.
    """
    train = configs.train
    learning_rate = float(f"{train.learning_rate * math.sqrt(train.budget_tokens / max(1, trained_tokens)):.2g}")
    if train.budget_tokens > MAX_SHORT_SHARE * trained_tokens or learning_rate >= train.learning_rate:
        return configs
    text = f"the learning rate is {learning_rate:g} instead of {train.learning_rate:g}, because this run is short"
    hint = "To choose another, pass --set train.learning_rate=RATE."
    on_notice(Notice.info(Code.LEARNING_RATE_LOWERED, text, hint=hint, learning_rate=learning_rate))
    return Preset(configs.family, train.replace(learning_rate=learning_rate), configs.outer)


def _read_spiking_file(source: Path) -> ModelWeights:
    try:
        return read_model(source)
    except InvalidData as error:
        hint = join_sentences(
            error.hint, "If it is a checkpoint of your own module, also pass its file (--model FILE)."
        )
        raise InvalidData(error.problem, hint=hint) from error


def _asks_for_other_shape(preset: Preset, family: Family) -> bool:
    """Return whether a preset has a section `[model]` whose tensors differ from those of `family`."""
    defaults = load_preset(None, {}, type(family), family.files)
    return preset.model != defaults.model and preset.family.tensors != family.tensors


def _describe_kept_shape(source: Path, preset: str | Path) -> Notice:
    return Notice.warning(
        Code.MODEL_SHAPE_KEPT,
        f"warning: the model keeps the shape of {source}, because only spiking models can grow. The preset "
        f"{preset} supplies only the training hyperparameters",
        hint="For a model of the preset's shape, create the run without --from.",
    )


def _check_growth(source: Path, old: ModelConfig, new: ModelConfig) -> None:
    """Raise a `ValueError` that names the shapes that would work, unless a model can grow from `old` to `new`."""
    if can_grow(old, new):
        return
    old_shape = get_shape(old)
    new_shape = get_shape(new)
    changed = [name for name in old_shape if old_shape[name] != new_shape[name]]
    have = _format_values({f"model.{name}": old_shape[name] for name in changed})
    want = _format_values({f"model.{name}": new_shape[name] for name in changed})
    closest = find_closest_shape(old, new)
    fixes = " ".join(f"--set model.{name}={value}" for name, value in closest.items() if value != new_shape[name])
    message = (
        f"the weights of {source} are for {have} and do not fit {want}. A model can grow only to more blocks and to "
        f"whole multiples of its widths, and then has the density 1. For the closest such shape, pass {fixes}."
    )
    if presets := [name for name in PRESET_NAMES if can_grow(old, load_preset(name).model)]:
        message += f" These presets fit too: {', '.join(presets)}."
    raise ValueError(f"{message} To keep the shape, pass no preset, or a TOML file without the section [model]")


def _describe_growth(old: Family, new: Family) -> Notice:
    return Notice.info(
        Code.MODEL_GROWN,
        f"the model grows from {old.num_parameters:,} to {new.num_parameters:,} trainable parameters, and starts with "
        "the same predictions",
    )


def _iter_tensors(family: Family, theta: Vector) -> NamedTensors:
    for tensor, span in iter_spans(family.tensors):
        yield tensor.name, theta[span].reshape(tensor.shape)


def find_closest_preset(model: ModelConfig) -> str:
    """Return the built-in preset that differs in the fewest values. Size breaks a tie."""

    def measure_distance(name: str) -> tuple[int, int]:
        other = load_preset(name).model
        values = other.to_dict()
        num_different = sum(values.get(key) != value for key, value in model.to_dict().items())
        return num_different, abs(other.layout.num_weights - model.layout.num_weights)

    return min(PRESET_NAMES, key=measure_distance)


def inherit_options(
    source: Path, column: str | None, eval_data: str | None, *, has_new_data: bool
) -> dict[str, object]:
    """Return the options of a node that continues from `source`.

    A run's folder passes on its saved options, except for its buckets, which do not hold the new run. The other
    arguments replace saved options. A new dataset inherits no column, evaluation text or permission of the old one.

    Raises:
        DataError: If `eval_data` cannot be used.
    """
    saved = read_inherited_options(source)
    dropped = ("data", "eval-data", "column", *PERMISSION_OPTIONS) if has_new_data else ()
    options = {name: value for name, value in saved.items() if name not in dropped}
    if column is not None:
        options["column"] = column
    options |= make_eval_options(eval_data, str(options.get("column", DEFAULT_COLUMN)))
    return options


def load_inherited_corpus(
    source: Path, data: str, column: str, chat_template: ChatTemplate | None, progress: Progress
) -> Corpus:
    """Sample the own dataset of the node in `source`. `data` is its saved option."""
    try:
        return Corpus.load(decode_dataset(data), column=column, chat_template=chat_template, progress=progress)
    except DataError as error:
        raise DataError(
            f"{error.problem}\nThat is the dataset of {source}.",
            hint=join_sentences(error.hint, "Restore it, or pass another (--data)."),
        ) from error


def _format_values(values: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={json.dumps(value)}" for name, value in values.items())


def _compute_the_same(new: Family, old: Family) -> bool:
    """Return whether two models of a family give the same predictions for the same weights."""
    if new.tensors != old.tensors:
        return False
    if isinstance(old, SpikingFamily):
        return (new.config.shuffle_seed, new.config.architecture) == (old.config.shuffle_seed, old.config.architecture)
    if new.config == old.config:
        return True
    # Other loss terms, which are in the last column, change the training and not the predictions.
    return losses_agree(compute_reference_losses(new)[:, :SEQ_LEN], compute_reference_losses(old)[:, :SEQ_LEN])
