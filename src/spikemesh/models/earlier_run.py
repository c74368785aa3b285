"""Read the settings, the dataset, the approvals and the credit that a run passes on to a new one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from spikemesh.errors import ModerationError, StoreError
from spikemesh.lm.dataset import (
    encode_run_dataset,
    encode_validation_set,
    list_dataset_names,
    read_run_dataset,
    read_validation_set,
)
from spikemesh.lm.dataset_setup import NewDataset
from spikemesh.lm.presets import apply_settings, flatten_sections
from spikemesh.lm.train.config import TrainConfig
from spikemesh.notices import Code, Notice
from spikemesh.run.admin.credits import list_credited
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.run.keys import load_admin_key
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.steering import iter_changes
from spikemesh.run.restore.file import read_point_records
from spikemesh.run.restore.points import get_run_folder, is_restore_point
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.crdt import Genesis, RecordSet, Roster
from spikemesh.swarm.crdt.guest_list import MAX_CARRIED_VOUCHERS, AdmissionRules, Voucher
from spikemesh.swarm.crdt.records import MAX_CREDITED_WORKERS, MAX_EARLIER_DATASETS, Ancestry

NUM_RECENT_UPDATES = 64
"""These span several rounds of a public run."""


@dataclass(frozen=True)
class EarlierRun:
    """The run that a new one continues.

    Attributes:
        records: The updates in the weights that the new run starts from.
        roster: The admin's newest decisions. A restore point has older ones in `records`.
    """

    folder: RunFolder
    records: RecordSet
    roster: Roster

    @classmethod
    def read(cls, source: Path, on_notice: Callable[[Notice], None]) -> EarlierRun:
        """Read a run's folder, or one of its restore points."""
        folder = RunFolder(get_run_folder(source))
        if not is_restore_point(source):
            records = read_records(folder.path)
            return cls(folder, records, records.roster)

        # A point may have only weights, and damage to the node may be why it is needed. Each stands in for the other.
        genesis = folder.read_genesis()
        oldest_first = []
        for read in (partial(read_point_records, source, genesis), partial(read_records, folder.path)):
            with contextlib.suppress(ModerationError, StoreError):
                records = read()
                list_credited(records)  # The history is read only now.
                oldest_first.append(records)
        if not oldest_first:
            text = "the old run's history is lost, so the new one has its first settings, and cannot credit its workers"
            on_notice(Notice.warning(Code.EARLIER_HISTORY_LOST, text))
            oldest_first.append(RecordSet.initial(genesis, compute_run_id(genesis)))
        records = oldest_first[0]
        roster = records.roster.insert(oldest_first[-1].roster.signed)  # A damaged node may have lost decisions.

        changes = ", ".join(iter_changes(records.roster.settings, roster.settings))
        if changes:
            text = f"the new run follows the old one's current settings, which are newer than this point: {changes}"
            hint = "If the admin key was stolen, create the run again with your own values (--data, --set)."
            on_notice(Notice.warning(Code.NEWER_SETTINGS_KEPT, text, hint=hint))
        return cls(folder, records, roster)

    @property
    def genesis(self) -> Genesis:
        return self.roster.genesis

    def inherit_config(self, *, public: bool) -> dict[str, object]:
        """Return the sections `train` and `outer` by dotted key, with the current learning rate and rounds."""
        settings = self.roster.settings
        train = apply_settings(TrainConfig.from_run(self.genesis.train), settings)
        values = flatten_sections({"train": train.to_dict(), "outer": self.genesis.outer})
        # The admin may have lowered the budget only to end the old run.
        values["train.budget_tokens"] = self.genesis.budget_tokens
        values["outer.round_s"] = settings.round_s if public and settings.round_s else 0.0
        if not public:
            values["outer.fragments"] = 0
        return values

    def count_recent_guests(self) -> int:
        """Return the most guests that one of the newest aggregates lists."""
        newest = self.records.iter_newest(NUM_RECENT_UPDATES)
        return max((len(record.body.aggregate or ()) for record in newest), default=0)

    def inherit_dataset(self) -> NewDataset | None:
        """Return the current dataset with the same validation set. None if both are private to another node."""
        dataset = read_run_dataset(self.genesis, self.roster.settings)
        passages = read_validation_set(self.genesis, self.folder)
        if dataset.source is None and passages is None:
            return None
        files = {}
        if passages and not dataset.validation:
            files[VALIDATION] = encode_validation_set(passages)
        return NewDataset(encode_run_dataset(dataset), files)

    def carry_over(self, rules: AdmissionRules) -> AdmissionRules:
        """Return `rules` with a voucher for each approved guest, and by default with this run's place to apply at.

        Somebody else's run passes nothing on, because the new admin has not chosen its guests.
        """
        if not self.genesis.is_public or load_admin_key(self.genesis) is None:
            return rules
        guest_list = self.roster.guest_list
        approvals = [*self.records.list_implied_approvals(), *guest_list.approvals.values()]
        codes = [approval.code for approval in approvals if approval.opening is None]
        codes += guest_list.list_unused_carried()
        vouchers = [Voucher(code) for code in dict.fromkeys(codes) if code not in guest_list.withdrawn]
        apply_at = rules.apply_at or self.roster.settings.apply_at or ""
        return AdmissionRules(is_open=rules.is_open, apply_at=apply_at, vouchers=tuple(vouchers[:MAX_CARRIED_VOUCHERS]))

    def make_ancestry(self) -> Ancestry:
        """List the workers and the datasets of this run and of those before it."""
        workers, num_others = list_credited(self.records, also_banned=self.roster.banned)
        return Ancestry(
            workers=tuple(workers[:MAX_CREDITED_WORKERS]),
            num_other_workers=num_others + len(workers[MAX_CREDITED_WORKERS:]),
            datasets=tuple(list_dataset_names(self.records.roster)[-MAX_EARLIER_DATASETS:]),
        )
