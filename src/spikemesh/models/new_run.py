"""Create the run that a user has asked for. `spikemesh init` and `spikemesh.create` call `create_requested_run`.

The model comes from one of three sources:

- A family (`--model`), which supplies new or pretrained weights. A user's own family can instead take them from a
  checkpoint (`--from`), which `own_checkpoint.py` reads.
- A model file or an earlier run (`--from`), which `inheritance.py` reads. It keeps its tokenizer.
- An earlier run that was trained with `attach`, which is handed to `diloco`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from spikemesh.checkpoint.io.loader import find_checkpoint, open_checkpoint
from spikemesh.diloco.attached_run import continue_attached_run, is_attached_source
from spikemesh.lm.create import (
    TokenizerFit,
    check_new_model,
    count_sample_bytes,
    create_run,
    create_run_from_weights,
    lacks_tokenizer,
)
from spikemesh.lm.data import Corpus, TokenizedText
from spikemesh.lm.data.listing import DEFAULT_COLUMN, Hub
from spikemesh.lm.dataset_review import UNUSED_COLUMN, check_chat_tokens, review_dataset
from spikemesh.lm.dataset_setup import (
    choose_founder_options,
    describe_corpus,
    describe_tokens,
    find_dataset_warnings,
    make_run_dataset,
)
from spikemesh.lm.evaluator import make_eval_options
from spikemesh.lm.plan.rules_of_thumb import estimate_bytes_per_token
from spikemesh.lm.presets import DEFAULT_PRESET, PRESET_NAMES, Preset, load_preset
from spikemesh.lm.registry import DEFAULT_FAMILY, load_chosen_family, remember_family_file
from spikemesh.models.earlier_run import EarlierRun
from spikemesh.models.inheritance import PretrainedModel, inherit_options, load_inherited_corpus
from spikemesh.models.loading import find_model_folder, find_source_run
from spikemesh.models.own_checkpoint import read_weights
from spikemesh.models.own_options import load_own_preset
from spikemesh.models.transformers.source import is_transformers_model, load_model_preset
from spikemesh.notices import Notice
from spikemesh.run.config.link import DEFAULT_GUESTS
from spikemesh.run.config.node_config import NodeConfig, decode_dataset
from spikemesh.run.config.site_config import read_site_config, write_site_config
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore.points import get_run_folder
from spikemesh.swarm.codec.records import find_apply_at_problems
from spikemesh.swarm.crdt.guest_list import AdmissionRules
from spikemesh.utils.progress import SILENT, Progress

DEFAULT_NAME = "spikemesh"

UNUSED_TOKENIZER = "a tokenizer (--tokenizer) applies only to a model family of your own (--model FILE)"


@dataclass(frozen=True, kw_only=True)
class RunRequest:
    """The arguments of `spikemesh.create`, which documents them. The caller has parsed and checked each one.

    Attributes:
        train: Whether the founder's node trains. Like all of its options, this must be known before the run's backup
            file is written.
    """

    name: str | None
    model: str | None = None
    tokenizer: Path | None = None
    init_from: Path | None
    from_key: str | None = None
    data: str | None
    column: str | None
    accept_data: bool
    eval_data: str | None = None
    preset: str | Path | None
    overrides: Mapping[str, object]
    seed: int | None
    buckets: Sequence[str] = ()
    relay: str | None = None
    public: bool | None = None
    is_open: bool = False
    apply_at: str | None = None
    guests: int | None = None
    link: str | None = None
    monthly_gb: float | None = None
    train: bool = True


class Inheritance(NamedTuple):
    """The node's options, the preset and the expected guests with which a run continues from a trained model."""

    options: Mapping[str, object]
    preset: str | Path | None
    num_guests: int


def choose_model(
    model: str | None,
    preset: str | Path | None,
    overrides: Mapping[str, object],
    *,
    tokenizer: Path | None = None,
    checkpoint: Path | None = None,
    on_notice: Callable[[Notice], None] = lambda _: None,
) -> Preset:
    """Resolve the options `--model`, `--preset` and `--set`. This writes nothing.

    Args:
        model: `hf:OWNER/NAME`, a folder of transformers, the name of an installed family, or the path of a Python
            file. None is the spiking model.
        tokenizer: This and the later arguments are only for a user's own family. See `load_own_preset`.

    Raises:
        ValueError: If the preset or an override is invalid.
        ModelMismatch: If there is no such family.
    """
    if model is None or model == DEFAULT_FAMILY or is_transformers_model(model):
        if tokenizer is not None:
            raise ValueError(UNUSED_TOKENIZER)
        if checkpoint is not None:
            raise ValueError("only a model family of your own takes a checkpoint. Pass only one of --from and --model")
    if model is None or model == DEFAULT_FAMILY:
        return load_preset(preset or DEFAULT_PRESET, overrides)
    if preset in PRESET_NAMES:
        raise ValueError(f"the preset {preset} describes a spiking model. Omit it, or pass a TOML file")
    if is_transformers_model(model):
        return load_model_preset(model, preset, overrides)
    family_class = load_chosen_family(model)
    return load_own_preset(
        family_class, preset, overrides, tokenizer=tokenizer, checkpoint=checkpoint, on_notice=on_notice
    )


def refuse_unused_overrides(configs: Preset, overrides: Mapping[str, object]) -> None:
    """Raise `ValueError` if the user has set a value that another value turns off."""
    if "train.muon_step_rms" in overrides and configs.train.optimizer != "muon":
        raise ValueError("train.muon_step_rms has no effect without train.optimizer=muon")
    if "train.min_lr_ratio" in overrides and configs.train.decay_ratio == 0:
        raise ValueError("train.min_lr_ratio has no effect with train.decay_ratio=0")


def create_requested_run(
    folder: RunFolder,
    request: RunRequest,
    *,
    progress: Progress = SILENT,
    on_notice: Callable[[Notice], None] = lambda _: None,
    on_tokenizer: Callable[[TokenizerFit], None] = lambda _: None,
) -> Inheritance | None:
    """Create a run from new weights, from a trained model or from an attached run. The quick checks come first.

    Args:
        on_notice: Receives what was found in the dataset, and how a trained model's tokenizer suits it.
        on_tokenizer: Receives the figures of the tokenizer, unless the run inherits it.

    Returns:
        What the run has inherited, if it continues from a trained model.
    """
    if request.accept_data and request.data is None:
        raise ValueError("accepting a dataset (--accept-data) has no effect without one (--data)")
    source = request.init_from
    old_folder = None
    if request.from_key is not None and (source is None or request.model is None):
        raise ValueError("a key (--from-key) applies only to a checkpoint (--from) of your own family (--model FILE)")
    if source is not None and request.model is None:
        if request.tokenizer is not None:
            raise ValueError(UNUSED_TOKENIZER)
        old_folder = find_source_run(source)
        if old_folder is None and (exported := find_model_folder(source)):
            model_name, source = exported.get_init_options()
            request = replace(request, model=model_name, init_from=source)
    elif source is not None and RunFolder(get_run_folder(source)).has_genesis:
        raise ValueError(f"a run that continues {source} keeps its model, so pass only one of --from and --model")
    folder.require_new()
    old_genesis = None if old_folder is None else old_folder.read_genesis()
    was_public = old_genesis is not None and old_genesis.is_public
    public = was_public if request.public is None else request.public
    network = _choose_network_options(request, public=public)
    admission = _choose_admission(request, public=public)
    if source is None or request.model is not None:
        with ExitStack() as open_files:
            fit = _create_from_family(folder, request, network, admission, open_files, progress, on_notice)
        on_tokenizer(fit)
        return None
    name = request.name or (DEFAULT_NAME if old_genesis is None else old_genesis.name)
    if is_attached_source(source):
        if any((request.data, request.column, request.preset, request.overrides, request.eval_data)):
            raise ValueError(f"{source} is trained with `attach`, so its script chooses the data and the config")
        if request.public:
            raise ValueError(f"{source} is trained with `attach`, which works only in private runs")
        continue_attached_run(folder, source, name=name, node_options=network)
        return None
    earlier = None if old_folder is None else EarlierRun.read(source, on_notice)
    ancestry = None if earlier is None else earlier.make_ancestry()
    if earlier is not None and admission is not None:
        admission = earlier.carry_over(admission)
    site = read_site_config(old_folder.path) if public and old_folder is not None else None
    model = PretrainedModel.read(source, earlier, request.preset, request.overrides, public=public, on_notice=on_notice)
    num_guests = request.guests or DEFAULT_GUESTS
    if earlier is not None:
        num_guests = request.guests or max(DEFAULT_GUESTS, earlier.count_recent_guests())
        has_grown = model.configs.family.num_parameters != earlier.genesis.num_coordinates
        inherits_round = request.preset is None and "outer.round_s" not in request.overrides
        if inherits_round and (has_grown or request.guests):  # The admin chose that round for other traffic.
            model = replace(model, configs=model.configs._replace(outer=model.configs.outer.replace(round_s=0.0)))
    refuse_unused_overrides(model.configs, request.overrides)
    _refuse_unused_guests(request, model.configs)
    options = inherit_options(source, request.column, request.eval_data, has_new_data=request.data is not None)
    if was_public and not public:
        options.pop("train", None)  # The organizer of a public run only seals, but a private run needs its founder.
    column = str(options.get("column", DEFAULT_COLUMN))
    chat_template = model.configs.family.chat_template
    corpus = None
    if request.data is not None:
        corpus = Corpus.load(request.data, column=column, chat_template=chat_template, progress=progress)
        options |= _examine_dataset(request, corpus, model.configs, on_notice)
    elif "data" in options:
        corpus = load_inherited_corpus(source, str(options["data"]), column, chat_template, progress)
        on_notice(describe_corpus(corpus))
    _refuse_unused_column(request.column, corpus, options)
    dataset = earlier.inherit_dataset() if earlier is not None and request.data is None else None
    if corpus is not None:
        on_notice(describe_tokens(TokenizedText(corpus.train_text, model.configs.family.tokenizer)))
        dataset = dataset or make_run_dataset(corpus, num_parameters=model.configs.family.num_parameters)
    create_run_from_weights(
        folder,
        model.configs,
        model.tensors,
        name=name,
        dataset=dataset,
        ancestry=ancestry,
        node_options=options | network,
        public=public,
        admission=admission,
        num_guests=num_guests,
        progress=progress,
    )
    if site is not None:
        write_site_config(folder.path, site.for_next_run())
    return Inheritance(options, model.preset, num_guests)


def _choose_network_options(request: RunRequest, *, public: bool) -> dict[str, object]:
    """Return the requested options for the connection, role and seed of the founder's node, or raise `ValueError`."""
    if not public and (request.guests, request.link, request.monthly_gb) != (None, None, None):
        raise ValueError("--guests, --link and --monthly-gb apply only to a public run (--public)")
    limits = {"link": request.link, "monthly-gb": request.monthly_gb}
    options: dict[str, object] = {name: value for name, value in limits.items() if value is not None}
    NodeConfig().with_options(options)  # A mistake must show before the dataset is sampled.
    options["bucket"] = request.buckets
    if request.relay is not None:
        options["relay"] = request.relay
    if not request.train:
        options["train"] = False
    if request.seed is not None:
        options["seed"] = request.seed
    return options


def _choose_admission(request: RunRequest, *, public: bool) -> AdmissionRules | None:
    """Return whom a public run admits at first, or raise `ValueError`."""
    rules = AdmissionRules(is_open=request.is_open, apply_at=(request.apply_at or "").strip())
    for problem in find_apply_at_problems(rules.apply_at):
        raise ValueError(problem)
    if not public and rules != AdmissionRules():
        raise ValueError("--open and --apply-at apply only to a public run (--public)")
    return rules if public else None


def _refuse_unused_guests(request: RunRequest, configs: Preset) -> None:
    if request.guests is not None and configs.outer.round_s:
        raise ValueError("the expected guests (--guests) only choose the default rounds, so set outer.round_s to 0")


def _refuse_unused_column(column: str | None, corpus: Corpus | None, options: Mapping[str, object]) -> None:
    """Raise `ValueError` if the user has named a column, but neither the dataset nor `eval-data` has a table."""
    if column is None or (corpus is not None and corpus.has_tables):
        return
    eval_data = options.get("eval-data")
    if not eval_data or not Corpus.load(decode_dataset(str(eval_data)), column=column).has_tables:
        raise ValueError(UNUSED_COLUMN)


def _examine_dataset(
    request: RunRequest, corpus: Corpus, configs: Preset, on_notice: Callable[[Notice], None]
) -> dict[str, object]:
    """Report on the dataset that the user has named, and return the options with which the founder's node reads it."""
    assert request.data is not None
    if lacks_tokenizer(configs.family):
        bytes_per_token = estimate_bytes_per_token(configs.family.vocab_size)
    else:
        check_chat_tokens(corpus, configs.family.tokenizer)
        bytes_per_token = TokenizedText(corpus.train_text, configs.family.tokenizer).bytes_per_token
    notices = review_dataset(
        corpus, num_tokens=configs.train.budget_tokens, bytes_per_token=bytes_per_token, accept=request.accept_data
    )
    for notice in notices:
        on_notice(notice)
    options = choose_founder_options(request.data, corpus.listing)
    for warning in find_dataset_warnings(corpus.listing, options):
        on_notice(warning)
    if isinstance(corpus.listing.origin, Hub):  # The Hub has higher rate limits for users who log in.
        options["own-hub-dataset"] = corpus.listing.origin.repo
    return options


def _create_from_family(
    folder: RunFolder,
    request: RunRequest,
    network: Mapping[str, object],
    admission: AdmissionRules | None,
    open_files: ExitStack,
    progress: Progress,
    on_notice: Callable[[Notice], None],
) -> TokenizerFit:
    column = DEFAULT_COLUMN if request.column is None else request.column
    source = None if request.init_from is None else find_checkpoint(request.init_from)
    configs = choose_model(
        request.model,
        request.preset,
        request.overrides,
        tokenizer=request.tokenizer,
        checkpoint=source,
        on_notice=on_notice,
    )
    refuse_unused_overrides(configs, request.overrides)
    _refuse_unused_guests(request, configs)
    tensors = None
    if source is not None:
        checkpoint = open_files.enter_context(closing(open_checkpoint(source)))
        tensors = read_weights(checkpoint, configs.family, request.from_key, on_notice)
    check_new_model(folder, configs, public=bool(request.public))
    options = {**make_eval_options(request.eval_data, column), **network}
    corpus = None
    if request.data is not None:
        corpus = Corpus.load(
            request.data,
            column=column,
            min_bytes=count_sample_bytes(configs.family),
            chat_template=configs.family.chat_template,
            progress=progress,
        )
        options |= _examine_dataset(request, corpus, configs, on_notice)
    _refuse_unused_column(request.column, corpus, options)
    fit = create_run(
        folder,
        data=corpus,
        name=request.name or DEFAULT_NAME,
        preset=configs,
        seed=request.seed or 0,
        tensors=tensors,
        node_options=options,
        public=bool(request.public),
        admission=admission,
        num_guests=request.guests or DEFAULT_GUESTS,
        progress=progress,
    )
    if request.model is not None and request.model.endswith(".py"):
        remember_family_file(Path(request.model))
    return fit
