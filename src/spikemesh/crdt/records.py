"""The immutable data of a training run: its description (the *genesis*) and the signed records that nodes publish.

A record is either a *contribution*, which adds a weight update (a *delta*) to the model, or a *retraction*, which
removes earlier contributions. The exact integer sum of the deltas is the *accumulator*.

The *author* of a record is the Ed25519 public key that signed it. Each author numbers its records consecutively with a
sequence number, `seq`. A *causal context* lists the sequence numbers that a node has seen from each author.

This module defines only the types. `spikemesh.codec` encodes, signs and validates them.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

import msgspec

from spikemesh.coordinates import TensorSpec

WEIGHT_ONE = 4096
"""The value of `Contribution.weight` that multiplies a delta by 1.0. No larger value is allowed."""

MAX_SEQ = 1 << 20
"""The largest sequence number. Each author starts at 1."""

Scalar = bool | int | float | str


FORMAT = 3
"""The format version of records, deltas, accumulators and the genesis. It never changes during a run."""


class Genesis(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The immutable description of a run. The hash of its canonical encoding is the run id.

    `family`, `model`, `train` and `outer` are settings for the training code. They do not affect merging.

    Attributes:
        format: The run's format version.
        name: A human-readable name.
        founder: Public key of the run's creator.
        family: Name of the model family.
        model: The model configuration.
        train: The configuration of local training.
        outer: The configuration of the outer optimizer.
        rules: Reserved for additional validation rules that every node must enforce, such as a limit on who may
            contribute. If a node does not know one of these rules, it refuses to join the run.
        tensors: The name and shape of each trainable tensor, sorted by name. The flat parameter vector concatenates the
            tensors in this order.
        init_hash: BLAKE3 hash of the initial weights file.
        init_bytes: Size of the initial weights file.
        fixed_point_exponent: Sets the resolution of updates. If the accumulator holds the integer `n` for a parameter,
            the parameter equals its initial value plus `n * 2**fixed_point_exponent / WEIGHT_ONE`.
    """

    format: int = FORMAT
    name: str
    founder: bytes
    family: str
    model: dict[str, Scalar]
    train: dict[str, Scalar]
    outer: dict[str, Scalar]
    rules: dict[str, Scalar] = {}
    tensors: tuple[TensorSpec, ...]
    init_hash: bytes
    init_bytes: int
    fixed_point_exponent: int = -26

    @property
    def num_coordinates(self) -> int:
        """The length of the flat parameter vector, which is the number of trainable parameters."""
        return sum(spec.num_coordinates for spec in self.tensors)


class ContextEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One author's part of a causal context.

    Attributes:
        author: The author's public key.
        prefix: All sequence numbers from 1 to this one were seen.
        extras: The sequence numbers that were seen after the first gap, ascending. {1, 2, 3, 7} has the extra 7.
    """

    author: bytes
    prefix: int
    extras: tuple[int, ...] = ()

    def covers(self, seq: int) -> bool:
        """Return whether the sequence number `seq` was seen."""
        if seq <= self.prefix:
            return seq > 0
        index = bisect_left(self.extras, seq)
        return index < len(self.extras) and self.extras[index] == seq


class Contribution(msgspec.Struct, frozen=True, kw_only=True, tag="contribution", forbid_unknown_fields=True):
    """A record body that adds a weighted delta to the accumulator.

    Attributes:
        run_id: Hash of the run's genesis.
        author: Public key of the signer.
        seq: The author's sequence number for this record.
        past: The author's causal context at the time of signing. It does not affect merging. It is signed evidence of
            which records the author had seen.
        round: The training round in which the author produced the delta, counted from 1. It does not affect merging. A
            joining node uses this number to estimate how far the run has progressed.
        weight: Multiplier of the delta, in units of `1 / WEIGHT_ONE`.
        delta_hash: BLAKE3 hash of the encoded delta, which is transferred separately.
        delta_bytes: Size of the encoded delta.
        num_tokens: Number of tokens that the author trained on to produce the delta.
    """

    run_id: bytes
    author: bytes
    seq: int
    past: tuple[ContextEntry, ...]
    round: int
    weight: int
    delta_hash: bytes
    delta_bytes: int
    num_tokens: int


class Retraction(msgspec.Struct, frozen=True, kw_only=True, tag="retraction", forbid_unknown_fields=True):
    """A record body that removes contributions from the accumulator.

    `targets` holds the record ids of the contributions to remove. The other fields mean the same as in `Contribution`.
    """

    run_id: bytes
    author: bytes
    seq: int
    past: tuple[ContextEntry, ...]
    targets: tuple[bytes, ...]


Body = Contribution | Retraction


@dataclass(frozen=True, slots=True)
class Record:
    """A record whose signature has been verified.

    Attributes:
        id: BLAKE3 hash of `wire`.
        body: The decoded contribution or retraction.
        wire: The signature and the encoded body, as they are sent and stored.
    """

    id: bytes
    body: Body
    wire: bytes

    @property
    def author(self) -> bytes:
        return self.body.author

    @property
    def seq(self) -> int:
        return self.body.seq
