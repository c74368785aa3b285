"""Export a run as the folder that its family writes. The spiking model has formats of its own, in `spiking`."""

from __future__ import annotations

from pathlib import Path

import msgspec

from spikemesh.errors import CheckpointError
from spikemesh.lm.family import Family, describe_size
from spikemesh.lm.registry import explain_errors
from spikemesh.lm.tokenizer.files import read_settings
from spikemesh.models.card import CARD_NAME, Description, Measurement, find_license, quote, render_card
from spikemesh.models.evaluation import Evaluation, evaluate_model
from spikemesh.models.exported import ExportNote
from spikemesh.models.loading import NOTE_NAME, SavedModel
from spikemesh.models.task_scores import add_to_card, read_scores
from spikemesh.models.transformers.files import PROVENANCE, Provenance
from spikemesh.utils.files.atomic import write_folder_atomic
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.hub import REPO_ID, check_dataset_exists, format_location, is_hub_dataset
from spikemesh.utils.files.os_errors import check_writable, os_errors
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.paths import is_same_file

TRANSFORMERS_USAGE = """\
```python
from transformers import pipeline

generator = pipeline("text-generation", "PATH_OR_REPOSITORY")
print(generator("The", max_new_tokens=200)[0]["generated_text"])
```"""

TRANSFORMERS_CHANGES = """\
The weights are in float32. The tokenizer is the one that `AutoTokenizer` builds for the source, saved with the class
`PreTrainedTokenizerFast`. The source's other files are left out, such as its license text, `tokenizer.model` and
further chat templates. So are any tensors that transformers ignores, such as those for multi-token prediction."""


def export_folder(
    model: SavedModel,
    out: Path,
    *,
    data: str | Path | None = None,
    column: str = "text",
    license: str | None = None,
    force: bool,
    progress: Progress,
) -> Evaluation | None:
    """Let `Family.export` write the folder `out`, and add a model card. The folder appears complete or not at all.

    `export_hf` describes the other arguments and the result.

    Raises:
        CheckpointError: If `out` is in the way. `force` replaces only a folder whose files have the export's names.
    """
    if model.genesis is None:
        raise CheckpointError(f"{model.source} is in its family's format already, so there is nothing to export.")
    check_dataset_exists(data)
    if list_destination(out) and not force:
        raise CheckpointError(f"{out} already exists.", hint="Choose another name, or replace it (--force).")
    check_writable(out)
    with os_errors("writing", out):
        check_space(out.parent, 4 * model.family.num_parameters)
    license_name = find_license(model.folder, license)
    measurement = measure_for_card(model, data, column, progress)
    progress.begin(f"writing {out.name}", 0)
    card = add_saved_scores(render_card(_describe(model.family), model.merged, license_name, measurement), model)
    with write_folder_atomic(out.resolve()) as folder:
        with explain_errors(model.family.name), os_errors("writing", out):
            model.family.export(model.merged.theta, folder)
            (folder / CARD_NAME).write_bytes(card.encode())
            (folder / NOTE_NAME).write_bytes(msgspec.json.encode(ExportNote(model.family.name, model.seq_len)))
        old_names = list_destination(out)
        if old_names and old_names | {NOTE_NAME} != list_destination(folder):
            raise CheckpointError(f"{out} has other files than an export of this model. Choose another name.")
    return None if measurement is None else measurement.evaluation


def measure_for_card(model: SavedModel, data: str | Path | None, column: str, progress: Progress) -> Measurement | None:
    if data is None:
        return None
    evaluation = evaluate_model(model, data, column, "float", progress)
    # The card is for publishing, so it does not show local folders.
    name = format_location(data) if is_hub_dataset(data) else Path(str(data).partition("?")[0]).resolve().name
    return Measurement(name, evaluation)


def add_saved_scores(card: str, model: SavedModel) -> str:
    """Return a card with the scores that `eval --tasks` has saved for exactly these weights of a run."""
    return card if model.folder is None else add_to_card(card, read_scores(model.folder, model.merged.digest))


def _describe(family: Family) -> Description:
    summary = f"A causal language model with {describe_size(family)}."
    metadata: dict[str, object] = {"pipeline_tag": "text-generation"}
    if family.name != "transformers":
        usage = f"The weights need the code of the model family {quote(family.name)}, which the run's organizer has."
        return Description(summary, ["## Use", usage], metadata)

    source = read_settings(family.files, PROVENANCE, Provenance)
    metadata["library_name"] = "transformers"
    name = quote(source.repo) if source.repo else "a model in a folder of the run's organizer"
    if family.config.pretrained:
        summary += f" Its training continued from {name}."
        if REPO_ID.fullmatch(source.repo):
            metadata["base_model"] = source.repo
    else:
        summary += f" It was trained from random weights, with the architecture and the tokenizer of {name}."
    if family.config.assistant_only_loss:
        summary += " In conversations, only the assistant's turns counted in the loss."
    sections = ["## Use", TRANSFORMERS_USAGE, "## Differences from the source", TRANSFORMERS_CHANGES]
    if source.dropped:
        sections += ["These settings were dropped:", "\n".join(f"- {quote(setting)}" for setting in source.dropped)]
    license_note = "The source's license applies too."
    if source.license:
        license_note += f" Its model card names {quote(source.license)}."
    return Description(summary, sections, metadata, license_note)


def list_destination(out: Path) -> set[str]:
    """Return the names of the files in `out`, if any. Raise `CheckpointError` if it cannot be an export's folder."""
    if not out.parent.is_dir():
        raise CheckpointError(f"The folder {out.parent} does not exist. Create it, or choose another output path.")
    if out.is_file() or out.suffix == ".safetensors":
        raise CheckpointError(f"this export is a folder, but {out} names a file. Name a folder, such as my-model.")
    if is_same_file(out, Path.cwd()):
        raise CheckpointError("the export cannot replace the current folder. Name a new folder, such as my-model.")
    with os_errors("reading", out):
        return {entry.name for entry in out.iterdir()} if out.exists() else set()
