"""Read what a new run takes over from a trained model, for `spikemesh init --from`.

A model file passes on its weights and its config, which includes the tokenizer. An earlier run also passes on its
training config, its dataset and its node's options.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from spikemesh.errors import DataError, join_sentences
from spikemesh.lm.create import NamedTensors
from spikemesh.lm.data import Corpus
from spikemesh.lm.data.listing import DEFAULT_COLUMN
from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.dataset_setup import NewDataset
from spikemesh.lm.evaluator import make_eval_options
from spikemesh.lm.family import Family, FamilyConfig
from spikemesh.lm.presets import PRESET_NAMES, Preset, build_preset, flatten_sections, load_preset
from spikemesh.lm.reference import compute_reference_losses, losses_agree
from spikemesh.lm.registry import read_family
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.run.config.node_config import PERMISSION_OPTIONS, decode_dataset
from spikemesh.run.create import read_inherited_options
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.restore.points import get_run_folder
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.progress import Progress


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
        cls, source: Path, preset: str | Path | None = None, overrides: Mapping[str, object] = {}
    ) -> PretrainedModel:
        """Read a trained model and resolve the configs for continuing its training.

        Args:
            source: A run's folder, one of its restore points, or a model file.
            preset: The preset that supplies the training config. If None, the new run takes the training config of the
                run in `source`, or that of the closest built-in preset if `source` is a model file.
            overrides: Config values to replace. They must not change what the model computes.

        Raises:
            ValueError: If the overrides do not fit the weights.
            TicketError: If `source` has no model.
            InvalidData: If the file does not contain a spikemesh model.
        """
        # Computing a run's weights is slow, so they are read only after the preset and the overrides are checked.
        folder = RunFolder(get_run_folder(source))
        file_weights = None if folder.has_genesis else read_model(source)
        family = read_family(folder.read_genesis()) if file_weights is None else SpikingFamily(file_weights.config)
        config = family.config
        if isinstance(config, FamilyConfig) and overrides.get("model.merges", config.merges) != config.merges:
            raise ValueError(
                f"the weights of {source} belong to its tokenizer of {len(config.tokenizer):,} tokens, so model.merges "
                "cannot be changed. To use another tokenizer, start from new weights"
            )
        source_values = flatten_sections({"model": config.to_dict()})
        if preset is None and folder.has_genesis:
            genesis = folder.read_genesis()
            source_values |= flatten_sections({"train": genesis.train, "outer": genesis.outer})
        else:
            preset = preset or find_closest_preset(config)
            if preset in PRESET_NAMES and not isinstance(family, SpikingFamily):
                raise ValueError(f"the preset {preset} describes a spiking model. Omit it, or pass a TOML file")
            configs = load_preset(preset, {}, type(family), family.files)
            source_values |= flatten_sections({"train": configs.train.to_dict(), "outer": configs.outer.to_dict()})
            if folder.has_genesis and configs.train.step_size == 1:  # It was measured for the family's optimizers.
                source_values["train.step_size"] = folder.read_genesis().train["step_size"]
        configs = build_preset({**source_values, **overrides}, type(family), family.files)
        if not _compute_the_same(configs.family, family):
            new = {name: value for name, value in overrides.items() if source_values.get(name, value) != value}
            old = {name: source_values[name] for name in new}
            raise ValueError(
                f"the weights of {source} are for {_format_values(old)} and do not fit {_format_values(new)}"
            )
        if file_weights is None:
            return cls(configs, _iter_tensors(family, read_merged_weights(source).theta), preset)
        return cls(configs, ((name, file_weights.get_floats(name)) for name in file_weights.tensors), preset)


def _iter_tensors(family: Family, theta: Vector) -> NamedTensors:
    start = 0
    for tensor in family.tensors:
        stop = start + tensor.num_coordinates
        yield tensor.name, theta[start:stop].reshape(tensor.shape)
        start = stop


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
    arguments replace saved options. A new dataset inherits neither the old one's column nor its permissions.

    Raises:
        DataError: If `eval_data` cannot be used.
    """
    saved = read_inherited_options(source)
    dropped = ("data", "column", *PERMISSION_OPTIONS) if has_new_data else ()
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


def inherit_dataset(source: Path) -> NewDataset | None:
    """Return the public dataset of the run in `source`, with its validation set. A model file has none."""
    folder = RunFolder(get_run_folder(source))
    if not folder.has_genesis:
        return None
    genesis = folder.read_genesis()
    return None if read_run_dataset(genesis).source is None else NewDataset(genesis.dataset)


def _format_values(values: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={json.dumps(value)}" for name, value in values.items())


def _compute_the_same(new: Family, old: Family) -> bool:
    """Return whether two models of a family give the same predictions for the same weights."""
    if new.tensors != old.tensors:
        return False
    if isinstance(old, SpikingFamily):
        return (new.config.shuffle_seed, new.config.architecture) == (old.config.shuffle_seed, old.config.architecture)
    return new.config == old.config or losses_agree(compute_reference_losses(new), compute_reference_losses(old))
