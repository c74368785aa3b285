"""The Python API for collaborative training, available as `import spikemesh`.

- `train` trains a model on this machine alone.
- `create` starts a new run in a folder.
- `join` starts a node, from a ticket or from a node's existing folder.
- `open` inspects or moderates a run without starting a node.

These functions train a language model. For your own training loop, see `attach`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from spikemesh.errors import require_extras
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.notices import Notice, log_notice
from spikemesh.run.config.node_config import encode_dataset
from spikemesh.run.config.parsing import MAX_REHEARSED_GUESTS, normalize_bucket_urls
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.node_thread import NodeThread
from spikemesh.utils.addresses import check_relay
from spikemesh.utils.files.hub import check_dataset_exists


def create(
    folder: str | Path,
    *,
    data: str | Path | Sequence[str] | None = None,
    column: str | None = None,
    accept_data: bool = False,
    name: str | None = None,
    model: str | Path | None = None,
    tokenizer: str | Path | None = None,
    init_from: str | Path | Run | None = None,
    from_key: str | None = None,
    like: str | Path | Run | None = None,
    preset: str | Path | None = None,
    overrides: Mapping[str, object] = {},
    seed: int | None = None,
    tokens: int | str | None = None,
    buckets: Sequence[str | Path] = (),
    relay: str | None = None,
    public: bool | None = None,
    open: bool = False,
    apply_at: str | None = None,
    guests: int | None = None,
    link: str | None = None,
    monthly_gb: float | None = None,
    eval_data: str | Path | None = None,
) -> Run:
    """Create a new run in `folder`, with you as its admin.

    This builds the initial model, and fixes it and the training hyperparameters for all workers. It does not
    start training: pass the result to `join` for that.

    The run's admin key is saved outside `folder`, at `Run.admin_key_path`. Back it up, because nobody can moderate the
    run without it.

    Args:
        folder: The folder for your node, the first of the run. It must be new or empty.
        data: `"hf:OWNER/NAME[:CONFIG[:SPLIT]]"`, or URLs, which all workers then stream. If it is a local file or
            folder, only your node trains on it, and other workers bring their own. A sample of it gives the tokenizer,
            the initial firing thresholds and the validation set. None uses the source code of Python's standard
            library. A warning is logged if the text is too small to fill half of the vocabulary.
        column: The column of a table that holds the text or the chat turns. The default is `"text"`.
        accept_data: Whether to use `data` although it looks like a mistake, such as a list of URLs.
        name: A human-readable name for the run. The default is that of the run in `init_from`, or `"spikemesh"`.
        model: The model to train: `"hf:OWNER/NAME"` or a local folder of Hugging Face transformers, a Python file that
            defines a `Family`, or the name of an installed one. The default is the spiking model.
        tokenizer: A `tokenizer.json` or its folder, for a `Family` of your own.
        init_from: An earlier run, the path of one of its restore points (older models that its node has kept), or a
            model file, which supplies the new run's weights, tokenizer and model config. An earlier run also supplies
            its credit, its current dataset, its node's options, and its current training config unless `preset` is
            given. It may have been trained with `attach`. A model file gets the training config of the closest preset.
            A spiking model grows if `preset` or `overrides` ask for more blocks or for whole multiples of its widths.
            An exported folder or `"hf:OWNER/NAME"` works like a model file, and none of its code is run.
            With a `model` of your own, this is its checkpoint: a PyTorch file, safetensors, shards or an export.
        from_key: The entry of that checkpoint to start from, such as `"ema"`, if it has several sets of weights.
        like: A trial from `train`, whose model, dataset, settings and seed to take, but not its trained weights. The
            other arguments replace these.
        preset: The model and training config, as the name of a built-in preset or the path of a TOML file. The default
            is `"nano"`.
        overrides: Config values that replace the preset's, such as `{"model.d_model": 256}`.
        seed: The random seed of new initial weights, and of the order in which your node reads the data. By default,
            the weights have the seed 0, and the order is random.
        tokens: The run's budget: the number of tokens that all workers together train on, such as `500_000` or
            `"25B"`. The default is the preset's, or the one that the run in `init_from` started with. You can change it
            later with `Run.steer`.
        buckets: Shared folders or object storage URLs to upload the run to. Volunteers can join through a bucket even
            when no node is running.
        relay: The servers that forward traffic between nodes that cannot connect directly: `"public"` (the default),
            `"none"`, or URLs separated by commas. Tickets pass them on.
        public: Whether guests (workers without an invite) may train too. Aggregators screen and combine their updates.
            By default, only a run that continues a public one is public. Unlike `init --public`, this does not turn
            your own training off. Join with `train=False` to spare the guests the download of your updates.
        open: Whether a public run admits everybody. By default, it admits your own PC, and those that you `approve`.
        apply_at: Where its volunteers should post their codes, such as the URL of a forum's thread.
        guests: How many guests you expect to train at once in a public run. Its rounds become long enough for your
            node to carry them. The default is 50, or the guests of a continued run if it had more.
        link: Your download and upload speeds in Mbit/s, for a public run. The default is `"100/20"`.
        monthly_gb: The most that your node of a public run may move per month, in both directions together. Rounds
            become long enough for the expected guests, and further guests wait. By default there is no limit.
        eval_data: Private text on which your node measures updates. The default is random parts of its dataset.

    Returns:
        A handle to the new run, with no node running.

    Raises:
        TicketError: If `folder` already contains a run or other files.
        TransportError: If a bucket cannot be written. No run is created.
        DataError: If `data` cannot be read as text, or looks like a mistake.
        ValueError: If an argument is invalid, or would have no effect.

    Example:
        >>> import spikemesh
        >>> run = spikemesh.create("runs/mine", preset="tiny", name="mine")
        >>> run.name
        'mine'
    """
    require_extras("node", "train")
    from spikemesh.lm.create import TokenizerFit
    from spikemesh.models.new_run import create_requested_run
    from spikemesh.models.request import make_request

    def log_warning(fit: TokenizerFit) -> None:
        if fit.warning is not None:
            logging.getLogger(__name__).warning("%s", fit.warning)

    if guests is not None and guests < 1:
        raise ValueError(f"guests must be at least 1, got {guests}")
    check_dataset_exists(eval_data)
    request = make_request(
        data=data,
        column=column,
        accept_data=accept_data,
        name=name,
        model=model,
        tokenizer=tokenizer,
        init_from=init_from,
        from_key=from_key,
        like=like,
        preset=preset,
        overrides=overrides,
        seed=seed,
        tokens=tokens,
        public=public,
    )
    request = replace(
        request,
        eval_data=None if eval_data is None else str(eval_data),
        buckets=normalize_bucket_urls(buckets),
        relay=None if relay is None else check_relay(relay),
        is_open=open,
        apply_at=apply_at,
        guests=guests,
        link=link,
        monthly_gb=monthly_gb,
    )
    run_folder = RunFolder(Path(folder))
    create_requested_run(run_folder, request, on_notice=_log_if_warning, on_tokenizer=log_warning)
    return Run(run_folder, LANGUAGE_MODEL)


def train(
    folder: str | Path,
    *,
    data: str | Path | Sequence[str] | None = None,
    column: str | None = None,
    accept_data: bool = False,
    name: str | None = None,
    model: str | Path | None = None,
    tokenizer: str | Path | None = None,
    init_from: str | Path | Run | None = None,
    from_key: str | None = None,
    like: str | Path | Run | None = None,
    preset: str | Path | None = None,
    overrides: Mapping[str, object] = {},
    seed: int | None = None,
    tokens: int | str | None = None,
    guests: int | None = None,
    device: str | None = None,
    threads: int | None = None,
    tensorboard: str | Path | None = None,
    wandb: str | None = None,
    options: Mapping[str, object] = {},
    on_progress: Callable[[str], None] | None = print,
) -> Run:
    """Train a model on this machine alone, and return when its final validation loss is known.

    This creates a run in `folder`, and trains it with a node that opens no socket. On a CPU, the same arguments give
    the same weights again. After an interruption, the same call resumes. Under `torchrun`, all processes call this, and
    share each batch. `create` describes the arguments up to `tokens`, and `join` describes `device`, `threads` and
    `options`.

    Args:
        folder: A new folder, or that of a run to continue.
        seed: The random seed of new weights, of the order of the data and of dropout. The default is 0.
        guests: Afterward, emulate a public run with this many guests and the same budget on the CPU. `on_progress` is
            told what they are worth in workers.
        tensorboard: A folder in which to write the curves for TensorBoard.
        wandb: A project of Weights & Biases to send the curves to.
        on_progress: Is called in this thread with a line about the progress, and at last with the result.

    Returns:
        A handle to the run, with no node running. The last point of its `validation_curve` is the final loss.

    Raises:
        TicketError: If `folder` holds a run with other settings, or one in which other nodes take part.
        SpikemeshError: If training diverges.

    Example:
        >>> import spikemesh
        >>> trial = spikemesh.train("runs/trial", preset="tiny", tokens=2048, on_progress=None)
        >>> trial.validation_curve()[-1].num_tokens
        2048
    """
    require_extras("node", "train")
    from spikemesh.lm.train.data_parallel import dismiss, follow
    from spikemesh.lm.worker import connect_ranks
    from spikemesh.models.request import make_request
    from spikemesh.models.trials.alone import collect_options, describe_result, prepare_trial, train_alone

    if guests is not None and not 1 <= guests <= MAX_REHEARSED_GUESTS:
        raise ValueError(f"guests must be from 1 to {MAX_REHEARSED_GUESTS}, got {guests}")
    run_folder = RunFolder(Path(folder))
    ranks = connect_ranks()
    if ranks is not None and ranks.rank:
        follow(ranks, Path(model) if model is not None and str(model).endswith(".py") else None)
        return Run(run_folder, LANGUAGE_MODEL)
    request = make_request(
        data=data,
        column=column,
        accept_data=accept_data,
        name=name,
        model=model,
        tokenizer=tokenizer,
        init_from=init_from,
        from_key=from_key,
        like=like,
        preset=preset,
        overrides=overrides,
        seed=seed,
        tokens=tokens,
    )
    options = collect_options(device=device, threads=threads, tensorboard=tensorboard, wandb=wandb) | dict(options)
    report = on_progress or (lambda _: None)
    prepare_trial(run_folder, request, options, on_notice=_log_if_warning)
    result = train_alone(run_folder, options, ranks=ranks, on_notice=_log_if_warning, on_progress=report)
    if ranks is not None:
        dismiss(ranks)
    report(describe_result(result))
    if guests is not None:
        from spikemesh.lm.emulation.rehearsal import rehearse

        for line in rehearse(run_folder, guests).describe():
            report(line)
    return Run(run_folder, LANGUAGE_MODEL)


def open(folder: str | Path) -> Run:
    """Open the run in `folder` for inspection, without starting a node.

    This also works while another process runs the node, so you can read the node's statistics or pause its training.

    Args:
        folder: A folder that was set up by `create` or `join`.

    Raises:
        TicketError: If `folder` does not contain a run.

    Example:
        >>> import spikemesh
        >>> len(spikemesh.open("runs/mine").id)
        64
    """
    return Run(RunFolder.open_existing(Path(folder)), LANGUAGE_MODEL)


def join(
    run: str | Path | Run,
    folder: str | Path | None = None,
    *,
    data: str | Path | None = None,
    column: str | None = None,
    model: str | Path | None = None,
    seed: int | None = None,
    train: bool | None = None,
    threads: int | None = None,
    device: str | None = None,
    precision: str | None = None,
    micro_batch: int | None = None,
    bind: str | None = None,
    buckets: Sequence[str | Path] = (),
    relay: str | None = None,
    name: str | None = None,
    keep_bytes: int | None = None,
    options: Mapping[str, object] = {},
    on_event: Callable[[Notice], None] | None = None,
) -> Run:
    """Start a node in a background thread and take part in a run.

    The call returns as soon as the node is listening. Use `Run.wait` to wait for training to finish and `Run.leave` to
    stop the node. Joining the same folder again resumes where the node stopped. A new node of a public run first waits
    until an aggregator is online, which Ctrl-C or `spikemesh stop` interrupts.

    Options are saved in the folder's `config.toml`. An argument that is None keeps its saved value, or the default
    given below if none was saved.

    The node keeps the machine awake while it trains on mains power. Unlike `spikemesh join`, it also trains on battery,
    unless you pass `options={"pause-on-battery": True}`.

    If the node trains, this call speeds up training by making the process's memory allocator reuse freed memory. That
    setting works best in threads that start later, so call `join` before starting other threads.

    Args:
        run: A ticket, the URL of a public run's page, or a run that you have already (its `Run` or its folder).
        folder: The folder for the node when `run` is a ticket or URL. The default is in your data folder, as for
            `spikemesh join`.
        data: Your own dataset to train on, in any form that `create` takes. The default is the run's dataset. A run
            that was created from local files has none.
        column: The column of a table in `data` that holds the text or the chat turns. The default is `"text"`.
        model: The Python file of the run's `Family`, if that is not installed. Its path is remembered.
        seed: The random seed for the order of the training data. By default, it follows from the run and the node's
            key, so that workers with the same dataset read different batches.
        train: True (the default) uses the built-in training loop. With False, the node only stores and forwards the
            updates of others. To use your own model or training loop, see `attach`.
        threads: The number of CPU threads for training. The default, 0, lets torch decide.
        device: `"cpu"`, `"cuda"`, `"xpu"`, `"mps"`, or a card such as `"cuda:1"`, which hides the others from this
            process. The default, `"auto"`, uses a GPU unless the model is small.
        precision: The number format of matrix products: `"fp32"`, `"bf16"` or `"fp16"`. The default is `"auto"`.
        micro_batch: The number of sequences per forward pass. The default, 0, uses as many as fit in memory.
        bind: The `ip:port` to listen on. Port 0 picks a free port. The default is `"0.0.0.0:0"`.
        buckets: Shared folders or object storage URLs to exchange updates through, in addition to the saved buckets.
            A bucket that the ticket names is used only if you pass it here.
        relay: The relays for peers that cannot connect directly: `"public"`, `"none"`, or URLs separated by commas.
            The default is what the ticket says, or else `"public"`.
        name: The name that other volunteers see for this node.
        keep_bytes: The disk budget for updates. The default is 4 GB, and 16 GB for the node that created the run.
        options: Any other option, under the name that `spikemesh config` shows, such as `{"hours": "22-7"}` or
            `{"allow-private-addresses": True}`.
        on_event: A function that receives each event as it happens. It is called in the node's threads, so it must be
            quick and must not raise. An event is a `Notice`: `str(event)` is the log line, and `event.code` gives its
            kind. The same events are written to `events.jsonl` in the folder.

    Returns:
        A handle that owns the running node.

    Raises:
        TicketError: If `run` is neither a valid ticket nor a run's folder.
        DataError: If the dataset is missing or too small, or if the saved `data` path now holds a different dataset.
        StoreBusy: If a node is already running in the folder.
        PeerUnreachable: If a private run cannot be downloaded from the ticket's peer or from your buckets.
        ValueError: If an option is unknown or invalid.

    Example:
        >>> import spikemesh
        >>> with spikemesh.join("runs/mine", bind="127.0.0.1:0") as run:
        ...     run.ticket[:10]
        'spikemesh3'

        With that ticket, another volunteer joins and trains too:

        >>> with spikemesh.join(ticket, "runs/theirs") as run:  # doctest: +SKIP
        ...     run.wait()
    """
    from spikemesh.lm.reference import make_file_check
    from spikemesh.lm.worker import prepare_training
    from spikemesh.run.join import prepare_join
    from spikemesh.utils.system.memory import keep_freed_memory

    arguments = {
        "data": data and encode_dataset(data),
        "column": column,
        "seed": seed,
        "train": train,
        "threads": threads,
        "device": device,
        "precision": precision,
        "micro-batch": micro_batch,
        "bind": bind,
        "bucket": normalize_bucket_urls(buckets),
        "relay": relay,
        "name": name,
        "keep-gb": keep_bytes and keep_bytes / 1e9,
    }
    options = {name: value for name, value in arguments.items() if value is not None} | dict(options)
    prepare = partial(prepare_training, is_data_explicit="data" in options)
    check_run = None if model is None else make_file_check(Path(model))
    target = run.path if isinstance(run, Run) else run
    plan = prepare_join(target, _to_path(folder), options, prepare, model=LANGUAGE_MODEL, check_run=check_run)
    if plan.training is not None:
        keep_freed_memory()
    node = NodeThread(plan, on_event)
    return Run(node.folder, LANGUAGE_MODEL, node)


def _log_if_warning(notice: Notice) -> None:
    if notice.level in ("warning", "error"):
        log_notice(notice)


def _to_path(path: str | Path | None) -> Path | None:
    return None if path is None else Path(path)
