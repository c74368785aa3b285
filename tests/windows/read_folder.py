"""Read a running node's folder again and again: `read_folder.py FOLDER MODEL_FILE`.

This runs on Windows, where a reader can make a writer fail. It calls the commands in its own process, because starting
one takes far longer than reading. It also keeps every delta mapped until the node has deleted it, as an `export` would
that is slower than the node. Any failure ends the process.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

import typer
from blake3 import blake3

from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.store.blobs import get_blob_path, read_verified
from spikemesh.ui.cli import build_app
from spikemesh.utils.files.scratch import Blob

PERIOD_S = 1.0


@cache
def get_command(name: str) -> Any:
    return typer.main.get_command(build_app(name))


def run_command(*arguments: str) -> None:
    with contextlib.redirect_stdout(io.StringIO()):
        exit_code = get_command(arguments[0])(arguments, standalone_mode=False)
    assert not exit_code
    print(arguments[0], flush=True)


def main(folder: RunFolder, model_file: str) -> None:
    mapped: dict[Path, Blob | None] = {}
    seen = set[Path]()
    version = None
    is_export_due = itertools.cycle([True, False, False, False])  # An export costs as much as several rounds.
    while True:
        run_command("status", str(folder.path))

        stats = folder.read_statistics()
        assert stats is not None
        time.sleep(PERIOD_S)
        if (stats.set_digest, stats.stored_bytes) == version:
            continue
        version = stats.set_digest, stats.stored_bytes

        for record in read_records(folder.path).tail.values():
            path = get_blob_path(folder.path / "blobs", record.body.delta_hash)
            if path not in seen:
                with contextlib.suppress(FileNotFoundError):
                    mapped[path] = read_verified(path, record.body.delta_hash)
                    assert isinstance(mapped[path], memoryview)
                seen.add(path)

        deleted = [path for path in mapped if not path.exists()]
        for path in deleted:
            assert blake3(mapped.pop(path)).hexdigest() == path.name
            print("outlived", path.name, flush=True)
        if deleted and next(is_export_due):
            run_command("export", str(folder.path), "--out", model_file, "--force")


if __name__ == "__main__":
    main(RunFolder(Path(sys.argv[1])), sys.argv[2])
