"""Export a run as the folder that its family writes. The spiking model has formats of its own, in `spiking`."""

from __future__ import annotations

from pathlib import Path

from spikemesh.errors import CheckpointError
from spikemesh.lm.registry import explain_errors
from spikemesh.models.loading import SavedModel
from spikemesh.utils.files.atomic import write_folder_atomic
from spikemesh.utils.files.capacity import check_space
from spikemesh.utils.files.os_errors import check_writable, os_errors
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.paths import is_same_file


def export_folder(model: SavedModel, out: Path, *, force: bool, progress: Progress) -> None:
    """Let `Family.export` write the folder `out`, which appears complete or not at all.

    Raises:
        CheckpointError: If `out` is in the way. `force` replaces only a folder whose files have the export's names.
    """
    if list_destination(out) and not force:
        raise CheckpointError(f"{out} already exists.", hint="Choose another name, or replace it (--force).")
    check_writable(out)
    with os_errors("writing", out):
        check_space(out.parent, 4 * model.family.num_parameters)
    progress.begin(f"writing {out.name}", 0)
    theta = model.merged.theta
    with write_folder_atomic(out.resolve()) as folder:
        with explain_errors(model.family.name), os_errors("writing", out):
            model.family.export(theta, folder)
        old_names = list_destination(out)
        if old_names and old_names != list_destination(folder):
            raise CheckpointError(f"{out} has other files than an export of this model. Choose another name.")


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
