"""Report which auxiliary files (config, tokenizer and so on) a merge copied, updated or skipped."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from spikemesh.ui.cli.render.text import escape_name, format_names, select_fields

if TYPE_CHECKING:
    from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder
    from spikemesh.checkpoint.hf.model_config import ConfigChange


def build_aux_json(aux: AuxFolder | None, changes: Sequence[ConfigChange] = ()) -> dict[str, object] | None:
    """Return the value of `aux_files` in a JSON report."""
    if aux is None:
        return None
    return {
        **select_fields(aux, "folder", "skipped", "submodels"),
        "files": sorted(aux.files),
        "config_changes": changes,
    }


def print_aux_files(aux: AuxFolder | None, changes: Sequence[ConfigChange] = ()) -> None:
    """Print where the auxiliary files come from, what was updated in `config.json`, and what was skipped."""
    if aux is None:
        return
    folder = escape_name(aux.folder)
    if aux.files:
        print(f"Config and tokenizer files come from {folder}: {format_names(sorted(aux.files))}.")
    for change in changes:
        print(f"Changed {change.key} in config.json from {change.before} to {change.after} to match the tensors.")
    if aux.skipped:
        print(f"Not copied from {folder}: {format_names(aux.skipped)}.")
    if aux.submodels:
        submodels = format_names(aux.submodels)
        print(f"These subfolders of {folder} have their own weights, and must be merged separately: {submodels}.")
