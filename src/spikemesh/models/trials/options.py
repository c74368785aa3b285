"""Save the options with which `spikemesh train` has created a run, which is then called a *trial*.

`train` compares them when it resumes, and `--like` creates another run with them. Creating a run is deterministic, so
that run gets the trial's tokenizer, validation set and initial weights.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from spikemesh.errors import TicketError
from spikemesh.lm.presets import PRESET_NAMES
from spikemesh.run.config.node_config import decode_dataset, decode_path, encode_dataset, encode_path
from spikemesh.run.folder import RunFolder
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.models.new_run import RunRequest

OPTIONS_NAME = "trial.json"
PRESET_NAME = "trial-preset.toml"
"""A copy of the trial's preset, if that is a file. Its owner may edit the original for the next trial."""


class TrialOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="kebab"):
    """The fields of `RunRequest` that decide what is trained, named as on the command line. Paths are absolute."""

    model: str | None = None
    tokenizer: str | None = None
    init_from: str | None = msgspec.field(default=None, name="from")
    from_key: str | None = None
    data: str | None = None
    column: str | None = None
    accept_data: bool = False
    preset: str | None = None
    overrides: dict[str, Any] = msgspec.field(default={}, name="set")
    seed: int | None = None

    @classmethod
    def from_request(cls, request: RunRequest) -> TrialOptions:
        return cls(
            model=_locate(request.model),
            tokenizer=_locate(request.tokenizer),
            init_from=_locate(request.init_from),
            from_key=request.from_key,
            data=None if request.data is None else encode_dataset(request.data),
            column=request.column,
            accept_data=request.accept_data,
            preset=str(request.preset) if request.preset in PRESET_NAMES else _locate(request.preset),
            overrides=dict(request.overrides),
            seed=request.seed,
        )

    @property
    def has_preset_file(self) -> bool:
        return self.preset is not None and self.preset not in PRESET_NAMES


def _locate(source: str | Path | None) -> str | None:
    """Return the absolute path of `source`, unless it is a name such as `storybook` or `hf:OWNER/NAME`."""
    if source is None:
        return None
    return encode_path(Path(source)) if Path(source).exists() else str(source)


def save_trial(folder: RunFolder, request: RunRequest) -> None:
    """Save the options of the run that `request` has just created in `folder`."""
    options = TrialOptions.from_request(request)
    if options.has_preset_file:
        write_file_atomic(folder.path / PRESET_NAME, _read(Path(request.preset or "")))
    write_file_atomic(folder.path / OPTIONS_NAME, msgspec.json.format(msgspec.json.encode(options)))


def read_trial(folder: RunFolder) -> TrialOptions | None:
    """Return the saved options, or None if they are missing or damaged."""
    path = folder.path / OPTIONS_NAME
    try:
        return msgspec.json.decode(_read(path), type=TrialOptions) if path.is_file() else None
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


def _read(path: Path) -> bytes:
    with os_errors("reading", path):
        return read_file(path)


def check_same_trial(folder: RunFolder, request: RunRequest) -> None:
    """Raise `TicketError` if `request` asks for anything else than the run in `folder` was created with."""
    wanted = TrialOptions.from_request(request)
    saved = read_trial(folder) or TrialOptions()
    wanted_values = msgspec.to_builtins(wanted)
    saved_values = msgspec.to_builtins(saved)
    for values in (wanted_values, saved_values):
        values |= values.pop("set", {})
    if wanted.has_preset_file and saved.has_preset_file:  # The content counts, and not the place.
        wanted_values["preset"] = _read(Path(request.preset or ""))
        saved_values["preset"] = _read(folder.path / PRESET_NAME)
    # A command that leaves out only one option is more likely meant for another folder than to resume this one.
    differences = [name for name in wanted_values | saved_values if wanted_values.get(name) != saved_values.get(name)]
    if wanted_values and differences:
        path = quote_path(folder.path)
        raise TicketError(
            f"{folder.path} already holds a run, which was created with another value of {', '.join(differences)}.",
            hint=f"Choose another folder, or continue that run as it is with `spikemesh train {path}`. "
            f"`spikemesh admin steer {path} --tokens N` changes its budget.",
        )


def fill_from_trial(request: RunRequest, source: Path) -> RunRequest:
    """Return `request` with the options of the trial in `source`, as far as it has none of its own.

    Raises:
        TicketError: If `source` is not a trial.
    """
    folder = RunFolder.open_existing(source)
    trial = read_trial(folder)
    if trial is None:
        raise TicketError(
            f"{source} was not created by `spikemesh train`, so it has not saved its options.",
            hint=f"Save its settings with `spikemesh init --show {quote_path(source)}`, and pass that file (--preset).",
        )
    if request.data is None and trial.data is not None:
        request = replace(
            request,
            data=str(decode_dataset(trial.data)),
            column=request.column or trial.column,
            accept_data=request.accept_data or trial.accept_data,
        )
    if request.init_from is None and trial.init_from is not None:
        request = replace(request, init_from=decode_path(trial.init_from), from_key=request.from_key or trial.from_key)
    return replace(
        request,
        model=request.model or trial.model,
        tokenizer=request.tokenizer or (decode_path(trial.tokenizer) if trial.tokenizer else None),
        preset=request.preset or (source / PRESET_NAME if trial.has_preset_file else trial.preset),
        overrides={**trial.overrides, **request.overrides},
        seed=trial.seed if request.seed is None else request.seed,
    )
