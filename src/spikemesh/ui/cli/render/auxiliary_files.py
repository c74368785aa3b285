"""Report which auxiliary files (config, tokenizer and so on) a merge copied, updated or skipped."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.ui.cli.render.text import escape_name, format_names

if TYPE_CHECKING:
    from spikemesh.checkpoint.hf.auxiliary_files import AuxSelection
    from spikemesh.checkpoint.hf.model_config import ConfigChange


def build_aux_json(selection: AuxSelection | None, changes: Sequence[ConfigChange] = ()) -> dict[str, object]:
    """Return the `aux_files` entry of a JSON report."""
    assert selection is not None, "only in-memory merges have no auxiliary files"
    return {
        "aux_files": {
            "source": None if selection.source is None else selection.source.folder,
            "files": sorted(selection.files),
            "config_changes": changes,
            "differing": selection.differing,
            "skipped": {str(folder): names for folder, names in selection.skipped.items()},
        }
    }


def print_aux_files(selection: AuxSelection | None, changes: Sequence[ConfigChange] = ()) -> None:
    """Print where the auxiliary files come from, what was updated in the config, and what was skipped.

    `selection` says which files were copied from which folder. `changes` lists the edits to `config.json`.
    """
    assert selection is not None, "only in-memory merges have no auxiliary files"
    if selection.source is not None and selection.files:
        source = escape_name(selection.source.folder)
        print(f"Config and tokenizer files come from {source}: {format_names(sorted(selection.files))}.")
    for change in changes:
        print(f"Changed {change.key} in config.json from {change.before} to {change.after} to match the tensors.")
    if selection.differing:
        differing = format_names(selection.differing)
        print(f"Another input has different versions of: {differing}. Choose which versions to copy with --aux-from.")
    for (reason, names), folders in _group_skipped(selection.skipped).items():
        print(f"Not copied from {format_names(folders)}: {format_names(names)} ({escape_name(reason)}).")


def _group_skipped(skipped: Mapping[Path, Mapping[str, str]]) -> dict[tuple[str, tuple[str, ...]], list[str]]:
    """Map each (reason, file names) pair to the folders in which exactly those files were skipped for that reason."""
    groups: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for folder, names in skipped.items():
        for reason in dict.fromkeys(names.values()):
            group = tuple(name for name in names if names[name] == reason)
            groups.setdefault((reason, group), []).append(str(folder))
    return groups
