"""The settings that the admin can change while a run trains. See docs/design/membership.md.

Each setting is a last-writer-wins register (Shapiro et al. 2011), so two decisions that change different settings both
take effect, even if neither knew of the other.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict, replace

from spikemesh.swarm.crdt.guest_list import AdmissionRules, Door
from spikemesh.swarm.crdt.records import Genesis

MAX_LEARNING_RATE = 10.0

MAX_UNLIMITED_GUESTS = 256

MAX_ROUND_GROWTH = 16
"""A member's round can become this many times as long as at first. Its update may claim the longest round ever set."""


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Values for some of a run's settings. None leaves a setting as it is.

    Attributes:
        budget_tokens: The number of tokens that all workers together train on, counted from the start of the run.
        learning_rate: The peak of the schedule.
        round_s: The length of a guest's round.
        round_tokens: The number of tokens in a member's round.
        dataset: Describes the data that replaces the run's first, in a format that belongs to its architecture.
        is_closed: Unused. A signed decision from before version 4 can have it.
        door: Whether a public run admits keys that the admin has not approved.
        apply_at: Where its volunteers should post their codes.
        unlimited_guests: The keys that count for all their tokens, however few the median guest has.
    """

    budget_tokens: int | None = None
    learning_rate: float | None = None
    round_s: float | None = None
    round_tokens: int | None = None
    dataset: bytes | None = None
    is_closed: bool | None = None
    door: Door | None = None
    apply_at: str | None = None
    unlimited_guests: tuple[bytes, ...] | None = None

    @classmethod
    def initial(cls, genesis: Genesis) -> Settings:
        """Return the settings that a run starts with."""
        learning_rate = genesis.train.get("learning_rate")
        rules = genesis.admission or AdmissionRules()
        return cls(
            budget_tokens=genesis.budget_tokens,
            learning_rate=learning_rate if isinstance(learning_rate, int | float) else None,
            round_s=genesis.round_s,
            round_tokens=genesis.round_tokens,
            door=Door(is_open=rules.is_open),
            apply_at=rules.apply_at,
        )

    def apply(self, changes: Settings) -> Settings:
        """Return a copy in which the values of `changes` replace these."""
        values = {name: value for name, value in asdict(changes).items() if value is not None}
        return replace(self, **values)


UNCHANGED = Settings()


class Steering(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The part of a decision that changes settings.

    Attributes:
        number: One more than that of any such decision that the admin's node knew. The higher number wins.
    """

    number: int
    changes: Settings
