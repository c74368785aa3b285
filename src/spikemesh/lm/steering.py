"""Check the settings that the admin wants for a language model, and have a running trainer follow them.

Importing this module does not import torch. See docs/design/membership.md.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from spikemesh.diloco.rounds.worker import ReaderStatus
from spikemesh.errors import DataError, SpikemeshError, StoreError, StoreFull, join_sentences
from spikemesh.lm.data import Corpus, TokenizedText
from spikemesh.lm.data.listing import DEFAULT_COLUMN, Folder
from spikemesh.lm.data.stream import Position
from spikemesh.lm.dataset import (
    DATASET_ERRORS,
    ReplacedDataset,
    encode_replaced_dataset,
    has_legacy_reader,
    read_run_dataset,
)
from spikemesh.lm.dataset_review import UNUSED_COLUMN, check_chat_tokens, review_dataset
from spikemesh.lm.dataset_setup import choose_founder_options, describe_tokens, find_dataset_warnings
from spikemesh.lm.presets import apply_settings
from spikemesh.lm.registry import read_family
from spikemesh.lm.worker_data import OpenDataset, check_enough_text, get_run_dataset
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.model_functions import DatasetRequest
from spikemesh.run.session import NodeSession
from spikemesh.swarm.crdt import Genesis, Settings

if TYPE_CHECKING:
    from spikemesh.lm.train import Trainer

FIRST_RETRY_S = 1.0
MAX_RETRY_S = 3600.0
"""The wait before a failed dataset is opened again doubles between these two, since each attempt downloads pieces."""

RECOVERED_S = 600.0
"""If a dataset yields text this long after it was opened again, its next failure counts as the first."""


def describe_new_dataset(genesis: Genesis, config: NodeConfig, request: DatasetRequest) -> tuple[bytes, list[Notice]]:
    """Check a dataset as `init` does. Return the value of `Settings.dataset`, and what the admin should know.

    Args:
        config: The options of the admin's node.

    Raises:
        DataError: If the dataset is unusable, or if other machines cannot read it.
    """
    family = read_family(genesis)
    location = request.location
    column = DEFAULT_COLUMN if request.column is None else request.column
    corpus = Corpus.load(location, column=column, chat_template=family.chat_template, legacy=has_legacy_reader(genesis))
    listing = corpus.listing
    if isinstance(listing.origin, Folder):
        raise DataError(
            f"{location} is on this machine, so the other workers cannot read it.",
            hint="Pass a dataset on the Hub or at URLs. To change only this node's data, join with --data.",
        )
    check_enough_text(corpus)
    if request.column is not None and not corpus.has_tables:
        raise ValueError(UNUSED_COLUMN)
    check_chat_tokens(corpus, family.tokenizer)
    tokenized = TokenizedText(corpus.train_text, family.tokenizer)
    notices = review_dataset(
        corpus,
        num_tokens=request.remaining_tokens,
        bytes_per_token=tokenized.bytes_per_token,
        accept=request.accept_data,
    )
    notices.append(describe_tokens(tokenized))
    permissions = choose_founder_options(location, listing)
    notices += find_dataset_warnings(listing, permissions)
    if config.with_options(permissions) != config:
        sealers = genesis.sealer_title.plural
        text = f"this node and all {sealers} need that option too, or they can neither train nor screen on the dataset"
        notices.append(Notice.warning(Code.DATASET_NEEDS_PERMISSION, text, hint="Start them again with it."))
    if read_run_dataset(genesis).source is None:
        text = "workers that have brought their own text keep it, and this run has required that so far"
        hint = "To follow, each of them must run `spikemesh config THEIR_FOLDER --unset data`, and start again."
        notices.append(Notice.warning(Code.OWN_DATA_KEPT, text, hint=hint))
    if genesis.is_public and (config.data or config.eval_data):
        text = "this node keeps its own text. It may reject honest work, unless that text resembles the new dataset"
        hint = "If it does not, change or unset `data` and `eval-data` on each aggregator (`spikemesh config`)."
        notices.append(Notice.warning(Code.OWN_DATA_KEPT, text, hint=hint))
    description = encode_replaced_dataset(ReplacedDataset(source=listing, num_text_bytes=corpus.num_dataset_bytes))
    return description, notices


class SettingsFollower:
    """Applies the run's current settings to a trainer, and opens its dataset again after a failure.

    Only `get_status` and `close` may run outside the trainer's thread.

    Args:
        opened: The dataset that the trainer starts with.
    """

    def __init__(self, session: NodeSession, trainer: Trainer, opened: OpenDataset) -> None:
        self._session = session
        self._trainer = trainer
        self._opened = opened
        self._settings: Settings | None = None
        self._description = opened.dataset.replacement
        self._failure: Notice | None = None
        self._is_open = True
        self._open_at_s = 0.0
        self._delay_s = FIRST_RETRY_S
        self._earlier_downloaded_bytes = 0

    def prepare_step(self, timeout_s: float) -> bool:
        """Apply new settings, and wait up to `timeout_s` for the next batch. Return whether it is there."""
        session = self._session
        settings = session.node.ledger.roster.settings
        if settings is not self._settings:
            self._trainer.steer(apply_settings(self._trainer.train_config, settings))
            self._settings = settings

        now_s = session.node.clock.monotonic_s()
        if not session.config.data and settings.dataset != self._description:
            self._description = settings.dataset
            self._delay_s = FIRST_RETRY_S
            self._close_until(now_s)
        if now_s < self._open_at_s:
            time.sleep(timeout_s)
            return False

        try:
            if not self._is_open:
                if not self._trainer.batches.wait_until_idle(timeout_s):  # Both readers would use the same cache.
                    return False
                self._open_dataset(settings)
            is_ready = self._trainer.batches.wait_until_ready(timeout_s)
        except StoreFull:
            raise
        except (*DATASET_ERRORS, StoreError) as error:
            # The cache can be filled again, a host may recover, and the admin may choose another dataset.
            self._failure = _describe_failure(error, is_own_dataset=bool(session.config.data))
            self._close_until(now_s + self._delay_s)
            self._delay_s = min(2 * self._delay_s, MAX_RETRY_S)
            return False
        if is_ready and now_s >= self._open_at_s + RECOVERED_S:
            self._delay_s = FIRST_RETRY_S
        return is_ready

    def _close_until(self, time_s: float) -> None:
        self._opened.close()
        self._is_open = False
        self._open_at_s = time_s

    def _open_dataset(self, settings: Settings) -> None:
        """Open the admin's new dataset, or else the same one again. That continues after the last batch."""
        session = self._session
        genesis = session.node.ledger.genesis
        dataset = self._opened.dataset
        downloaded_bytes = self.get_status().num_downloaded_bytes
        if dataset.replacement != self._description:
            dataset = get_run_dataset(genesis, session.config, settings)
            dataset.check_allowed()
            downloaded_bytes = 0
            session.node.events.emit(dataset.describe(self._trainer.bytes_per_token))
        self._opened = OpenDataset(dataset, genesis, session.folder, self._trainer.step.model.family.chat_template)
        self._earlier_downloaded_bytes = downloaded_bytes
        self._trainer.replace_text(self._opened.pieces)
        self._is_open = True
        self._failure = None

    def save_position(self, position: Position) -> None:
        self._opened.save_position(position)

    def get_status(self) -> ReaderStatus:
        status = self._opened.get_status(self._trainer.data_wait_s)
        return status._replace(
            wait_reason=self._failure or status.wait_reason,
            num_downloaded_bytes=self._earlier_downloaded_bytes + status.num_downloaded_bytes,
        )

    def close(self) -> None:
        self._opened.close()


def _describe_failure(error: SpikemeshError, *, is_own_dataset: bool) -> Notice:
    if isinstance(error, StoreError) and isinstance(error.__cause__, FileNotFoundError):
        return Notice.warning(Code.PAUSED_FOR_DATA, "training is paused to fill the dataset's deleted cache again")
    text = f"training is paused, because this node cannot use its dataset: {error.problem}"
    hint = "The node keeps trying."
    if not is_own_dataset:
        hint = "The node keeps trying, and follows if the admin chooses another dataset."
    return Notice.warning(Code.PAUSED_FOR_DATA, text, hint=join_sentences(error.hint, hint))
