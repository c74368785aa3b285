"""Check the arguments that `init` and `train` share, and turn them into a `RunRequest`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from spikemesh.lm.presets import with_budget
from spikemesh.models.new_run import RunRequest
from spikemesh.models.trials.options import fill_from_trial
from spikemesh.run.config.parsing import check_run_name, check_seed, parse_tokens
from spikemesh.run.handle import Run
from spikemesh.utils.files.hub import check_dataset_exists, join_locations


def make_request(
    *,
    data: str | Path | Sequence[str] | None,
    column: str | None,
    accept_data: bool,
    name: str | None,
    model: str | Path | None,
    tokenizer: str | Path | None,
    init_from: str | Path | Run | None,
    from_key: str | None,
    like: str | Path | Run | None,
    preset: str | Path | None,
    overrides: Mapping[str, object],
    seed: int | None,
    tokens: int | str | None = None,
    public: bool | None = None,
) -> RunRequest:
    """Return what to train. `spikemesh.create` documents the arguments, and adds those about the run's network.

    Raises:
        ValueError: If an argument is invalid.
        DataError: If a local dataset is missing.
        TicketError: If `like` is not a trial.
    """
    if seed is not None:
        check_seed(seed)
    location = None if data is None else join_locations(data)
    check_dataset_exists(location)
    request = RunRequest(
        name=None if name is None else check_run_name(name),
        model=None if model is None else str(model),
        tokenizer=None if tokenizer is None else Path(tokenizer),
        init_from=None if init_from is None else _get_path(init_from),
        from_key=from_key,
        data=location,
        column=column,
        accept_data=accept_data,
        preset=preset,
        overrides=with_budget(overrides, None if tokens is None else parse_tokens(tokens)),
        seed=seed,
        public=public,
    )
    if like is None:
        return request
    # As with a new run, only `public` makes it public, even if the trial has continued a public run.
    return replace(fill_from_trial(request, _get_path(like)), public=bool(public))


def _get_path(run: str | Path | Run) -> Path:
    return run.path if isinstance(run, Run) else Path(run)
