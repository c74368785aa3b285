"""Check the settings that the admin wants for a language model, and have a running trainer follow them.

Importing this module does not import torch. See docs/design/steering.md.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.diloco.rounds.worker import ReaderStatus
from spikemesh.errors import DataError, join_sentences
from spikemesh.lm.data import Corpus, TokenizedText
from spikemesh.lm.data.listing import Folder
from spikemesh.lm.data.stream import Position
from spikemesh.lm.dataset import DATASET_ERRORS, ReplacedDataset, encode_replaced_dataset
from spikemesh.lm.dataset_setup import choose_founder_options, describe_corpus, describe_tokens, find_dataset_warnings
from spikemesh.lm.presets import apply_settings
from spikemesh.lm.registry import read_family
from spikemesh.lm.worker_data import OpenDataset, check_enough_text, get_run_dataset
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.session import NodeSession
from spikemesh.swarm.crdt import Genesis, Settings

if TYPE_CHECKING:
    from spikemesh.lm.train import Trainer

RETRY_S = 300.0
"""A new dataset that has failed is tried again after this time, because its host may have been at fault."""


def describe_new_dataset(
    genesis: Genesis, config: NodeConfig, location: str | Path, column: str
) -> tuple[bytes, list[Notice]]:
    """Check a dataset as `init` does. Return the value of `Settings.dataset`, and what the admin should know.

    Args:
        config: The options of the admin's node.

    Raises:
        DataError: If the dataset is unusable, or if other machines cannot read it.
    """
    family = read_family(genesis)
    corpus = Corpus.load(location, column=column, chat_template=family.chat_template)
    listing = corpus.listing
    if isinstance(listing.origin, Folder):
        raise DataError(
            f"{location} is on this machine, so the other workers cannot read it.",
            hint="Pass a dataset on the Hub or at URLs. To change only this node's data, use `spikemesh join --data`.",
        )
    check_enough_text(corpus)
    notices = [describe_corpus(corpus), describe_tokens(TokenizedText(corpus.train_text, family.tokenizer))]
    permissions = choose_founder_options(location, listing)
    notices += find_dataset_warnings(listing, permissions)
    if config.with_options(permissions) != config:
        text = "this node and all sealers need that option too, or they can neither train nor screen on the dataset"
        notices.append(Notice.warning(Code.DATASET_NEEDS_PERMISSION, text, hint="Start them again with it."))
    if config.data or config.eval_data:
        text = "this node keeps its own text. A sealer rejects honest work if that does not resemble the new dataset"
        hint = "If it does not, change or unset the options `data` and `eval-data` on each sealer (`spikemesh config`)."
        notices.append(Notice.warning(Code.OWN_DATA_KEPT, text, hint=hint))
    description = encode_replaced_dataset(ReplacedDataset(source=listing, num_text_bytes=corpus.num_dataset_bytes))
    return description, notices


class SettingsFollower:
    """Applies the run's current settings to a trainer. Only `get_status` and `close` may run outside its thread.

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
        self._retry_s = 0.0

    def prepare_step(self, timeout_s: float) -> bool:
        """Apply new settings, and wait up to `timeout_s` for the next batch. Return whether it is there."""
        session = self._session
        settings = session.node.ledger.roster.settings
        if settings is not self._settings:
            self._trainer.steer(apply_settings(self._trainer.train_config, settings))
            self._settings = settings

        now_s = session.node.clock.monotonic_s()
        is_retry_due = self._failure is not None and now_s >= self._retry_s
        try:
            if not session.config.data and (settings.dataset != self._description or is_retry_due):
                self._open_dataset(settings)
            if self._failure is None:
                return self._trainer.batches.wait_until_ready(timeout_s)
        except DATASET_ERRORS as error:
            if self._description is None:
                raise
            # The node must keep running, or it would not learn of the decision that corrects the mistake.
            text = f"training is paused, because this node cannot use the run's new dataset: {error.problem}"
            hint = join_sentences(error.hint, "Training resumes if the admin chooses another dataset.")
            self._failure = Notice.warning(Code.PAUSED_FOR_DATA, text, hint=hint)
            self._retry_s = now_s + RETRY_S
        time.sleep(timeout_s)
        return False

    def _open_dataset(self, settings: Settings) -> None:
        session = self._session
        genesis = session.node.ledger.genesis
        self._description = settings.dataset
        self._opened.close()
        self._trainer.batches.wait_until_idle()  # Both datasets would use the same cache.

        dataset = get_run_dataset(genesis, session.config, settings)
        dataset.check_allowed()
        self._opened = OpenDataset(dataset, genesis, session.folder, self._trainer.step.model.family.chat_template)
        self._trainer.replace_text(self._opened.pieces)
        self._failure = None
        session.node.events.emit(dataset.describe(self._trainer.bytes_per_token))

    def save_position(self, position: Position) -> None:
        self._opened.save_position(position)

    def get_status(self) -> ReaderStatus:
        status = self._opened.get_status(self._trainer.data_wait_s)
        return status._replace(wait_reason=self._failure or status.wait_reason)

    def close(self) -> None:
        self._opened.close()
