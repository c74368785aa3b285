"""Connect a language model to `spikemesh.public`. Only a node of a public run imports this module.

The admin can make any running node an aggregator, so each gets a `ScreeningModel` if it can build the model. That
imports torch and opens its text only on first use, so it costs other nodes nothing.

Shape letters: S is the number of sequences in a sample, and L is their length.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import (
    DataError,
    DataUnavailable,
    GpuLost,
    InsufficientMemory,
    InvalidData,
    MissingPackage,
    ModelMismatch,
    join_sentences,
    require_extras,
)
from spikemesh.lm.dataset import DATASET_ERRORS, read_run_dataset
from spikemesh.lm.evaluator import open_eval_text
from spikemesh.lm.family import list_lr_multipliers
from spikemesh.lm.presets import Preset, apply_settings, read_preset
from spikemesh.lm.reference import check_reference
from spikemesh.lm.train.config import GPU_DEVICES, DevicePlan
from spikemesh.lm.validation import make_scorer
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.public.aggregator.disk import check_disk
from spikemesh.public.extension import PublicExtension
from spikemesh.public.guest.rounds import GuestRounds
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import SCREENING_TEXT, RunFolder
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.supervisor import GPU_LOST

if TYPE_CHECKING:
    from spikemesh.lm.tokenizer import Tokens
    from spikemesh.lm.train.gpu.fallback import FallbackScreener
    from spikemesh.lm.train.screening import Screener

MAX_TEXT_WAIT_S = 10.0
"""An aggregator waits at most this long for the first text of a remote dataset, and never for any other."""


def make_extension(node: Node, config: NodeConfig, *, is_serving: bool) -> PublicExtension:
    """Return the extension of a node with the options `config`. It takes guests' updates only if it `is_serving`.

    Raises:
        SpikemeshError: If the node is an aggregator, but cannot screen updates. See `make_screening_model`.
    """
    from spikemesh.swarm.transport.relays import resolve_relays

    if not is_serving:
        return PublicExtension(node)
    ledger = node.ledger
    is_aggregator = node.context.is_sealer
    try:
        settings = ledger.roster.settings
        model = make_screening_model(
            ledger.genesis, config, is_aggregator, settings, node.events.emit, ledger.store.folder
        )
    except (InvalidData, ModelMismatch, MissingPackage):  # A node can follow a run whose model it cannot build.
        if is_aggregator:
            raise
        return PublicExtension(node)

    if is_aggregator and ledger.store.folder is not None:
        warning = check_disk(ledger.store.folder, ledger.genesis, config=config)
        if warning is not None:
            node.events.emit(warning)
    if node.scorer is not None and ledger.store.folder is not None:
        node.scorer.score = make_scorer(ledger.genesis, RunFolder(ledger.store.folder), model.score_on_gpu)
    relays = resolve_relays(config.relay, config.bind)
    return PublicExtension(node, model, config.choose_link(has_relays=bool(relays.urls)))


def make_policy(node: Node) -> GuestRounds:
    """Return the policy with which a node that has the extension trains whenever it is a guest."""
    assert isinstance(node.extension, PublicExtension)
    return GuestRounds(node.extension.guest)


def build_screening_model(
    preset: Preset,
    draw_sequences: Callable[[int, int], Tokens],
    options: NodeConfig | None = None,
    num_fragments: int = 1,
    *,
    emit: Callable[[Notice], None] = log_notice,
    is_eager: bool = False,
) -> ScreeningModel:
    """Return the functions with which an aggregator screens updates. This needs neither a node nor a run.

    Args:
        preset: The configs of the model, its training and its updates.
        draw_sequences: Takes S and L + 1, and returns new tokens [S, L + 1] on each call. `RandomText` has such a
            method. The model and the device decide S (see `TrainConfig.count_screening_sequences`).
        options: The node's options, which choose the device. The default is the CPU of a node that does not train.
        num_fragments: The number of aggregates in a round. With several, each is tested on a smaller sample.
        emit: Is told if screening does not use the GPU.
        is_eager: Whether to choose the device now, and not on first use. Guests on the same card then leave room.
    """
    options = options or NodeConfig(device="cpu", train=False)
    make_once = cache(partial(_make_screener, preset, draw_sequences, options, num_fragments, emit))
    making = threading.Lock()  # Screening and scoring have a thread each.

    def get_screener() -> Screener | FallbackScreener:
        with making:
            return make_once()

    def score_on_gpu(theta: Vector, documents: Sequence[bytes], progress: Progress) -> float | None:
        return get_screener().score_on_gpu(theta, documents, preset.train.seq_len, progress)

    if is_eager:
        get_screener()

    return ScreeningModel(
        compute_gradient=lambda theta: get_screener().compute_gradient(theta),
        compare_losses=lambda thetas: get_screener().compare_losses(thetas),
        estimate_change=preset.train.estimate_change,
        round_tokens=preset.train.round_tokens,
        lr_multipliers=list_lr_multipliers(preset.family, preset.train),
        calculate=lambda function: get_screener().calculate(function),
        score_on_gpu=score_on_gpu,
    )


def make_screening_model(
    genesis: Genesis,
    config: NodeConfig,
    is_aggregator: bool,
    settings: Settings = UNCHANGED,
    emit: Callable[[Notice], None] = log_notice,
    folder: Path | None = None,
) -> ScreeningModel:
    """Return the `ScreeningModel` of a node with the options `config`.

    Args:
        is_aggregator: Whether to check now that screening can work, instead of when the first update arrives.
        settings: The run's settings at the node's start.
        emit: Is told if screening does not use the GPU.
        folder: The node's folder, which keeps some text of a remote dataset.

    Raises:
        InvalidData: If the run's model is not one that this version of spikemesh can build.
        SpikemeshError: If an aggregator lacks torch, the run's code, usable text, its device or enough memory.
    """
    preset = read_preset(genesis)
    check_once = cache(partial(check_reference, preset.family, genesis))
    path = None if folder is None else folder / SCREENING_TEXT
    get_text = lru_cache(1)(
        partial(open_eval_text, genesis, config, preset.family.chat_template, max_wait_s=MAX_TEXT_WAIT_S, path=path)
    )

    def steer(new_settings: Settings) -> None:
        nonlocal settings
        settings = new_settings

    def estimate_change(progress: float) -> float:
        # The unit of an update's size stays the member's round that the run has started with.
        return apply_settings(preset.train, Settings(learning_rate=settings.learning_rate)).estimate_change(progress)

    def draw_sequences(num_sequences: int, num_tokens: int) -> Tokens:
        check_once()
        try:
            return get_text(settings).draw_sequences(preset.family.tokenizer, num_sequences, num_tokens)
        except DataUnavailable:
            raise
        except DataError as error:
            problem = "this run is public, so this node needs text on which to screen guests' updates"
            hint = join_sentences(error.hint, "Pass such text (--eval-data).")
            raise DataError(f"{problem}, but {error.problem}", hint=hint) from error

    model = build_screening_model(
        preset, draw_sequences, config, genesis.num_fragments, emit=emit, is_eager=is_aggregator
    )
    if is_aggregator:
        # The node must still start if the dataset's server is down, or if the admin has named a broken dataset. It
        # tries again for each cohort.
        tolerated: tuple[type[Exception], ...] = (DataUnavailable,)
        if settings.dataset is not None:
            tolerated = DATASET_ERRORS
        elif not (config.eval_data or config.data) and read_run_dataset(genesis).source is not None:
            tolerated = (DataError,)  # Its host may restore the run's dataset, or the admin may replace it.
        with contextlib.suppress(*tolerated):
            draw_sequences(1, 1)
    return replace(model, estimate_change=estimate_change, steer=steer)


def _make_screener(
    preset: Preset,
    draw_sequences: Callable[[int, int], Tokens],
    options: NodeConfig,
    num_fragments: int,
    emit: Callable[[Notice], None],
) -> Screener | FallbackScreener:
    """Choose the device and the size of a sample. This does not allocate the model yet."""
    require_extras("train", what="screening guests' updates, which an aggregator of a public run does,")
    import torch

    from spikemesh.lm.train.device import find_working_plan, plan_screening, select_device
    from spikemesh.lm.train.gpu import room
    from spikemesh.lm.train.gpu.fallback import FallbackScreener
    from spikemesh.lm.train.memory import estimate_screening_bytes, make_smallest_plan
    from spikemesh.lm.train.screening import Screener

    if options.threads:  # A trainer in this process sets the same number.
        torch.set_num_threads(min(options.threads, os.cpu_count() or 1))
    family = preset.family
    config = preset.train

    def make_plan(device: str, precision: str) -> DevicePlan:
        return plan_screening(family, config, device=device, precision=precision, is_training=options.train)

    def make(plan: DevicePlan) -> Screener:
        on_cpu = plan.device == "cpu"
        num_sequences = config.count_screening_sequences(on_cpu=on_cpu)
        num_loss_sequences = config.count_loss_test_sequences(on_cpu=on_cpu, num_fragments=num_fragments)
        draw_sample = partial(draw_sequences, num_sequences, config.seq_len + 1)
        draw_loss_sample = partial(draw_sequences, num_loss_sequences, config.seq_len + 1)
        return Screener(family, plan, draw_sample, draw_loss_sample)

    def make_on_cpu() -> Screener:
        return make(make_plan("cpu", "auto"))

    def find_plan() -> DevicePlan:
        device = options.device
        return find_working_plan(family, config, make_plan, device=device, precision=options.precision, warn=emit)

    if GPU_LOST.is_set():
        return make_on_cpu()
    try:
        with room.PRODUCTS_LOCK:  # The admin may name this node while it trains.
            plan = find_plan()
    except GpuLost as error:
        emit(Notice.warning(Code.SCREENING_MOVED, f"screening on the CPU for now: {error.problem}", device="cpu"))
        return make_on_cpu()
    except InsufficientMemory:
        device = select_device(options.device, family, config)
        if device not in GPU_DEVICES:
            raise
        # A game may have filled the card, so the trials wait for room. Until then, the CPU must be able to screen.
        make_plan("cpu", "auto")
        needed_bytes = estimate_screening_bytes(family, config, make_smallest_plan(family))
        return FallbackScreener(device, needed_bytes, lambda: make(find_plan()), make_on_cpu, emit)
    if plan.device not in GPU_DEVICES:
        return make(plan)
    needed_bytes = estimate_screening_bytes(family, config, plan)
    return FallbackScreener(plan.device, needed_bytes, partial(make, plan), make_on_cpu, emit)
