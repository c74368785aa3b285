"""Encode, sign and validate the admin's decisions and the roster.

    encoded decision = 64-byte Ed25519 signature of (DOMAIN + encoded body), followed by the encoded body
    decision id      = BLAKE3(encoded body)

The id omits the signature, so that a manifest can name a decision before that is signed. The genesis supplies the
admin's public key. This module checks only sizes and ranges, and `crdt.roster` gives decisions their effect. The parent
of a history reset is the previous reset.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from spikemesh.errors import InvalidData, ModerationError
from spikemesh.swarm.codec.canonical import HASH_BYTES, encode, is_strictly_ascending, parse, parse_canonical
from spikemesh.swarm.codec.records import (
    MAX_LABEL_CHARS,
    MAX_TOKENS,
    ROUND_S_RANGE,
    check_range,
    find_apply_at_problems,
    find_voucher_problems,
)
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.swarm.crdt import Decision, DecisionBody, Genesis, Rank, Roster, Settings
from spikemesh.swarm.crdt.guest_list import CODE_BYTES, MAX_PCS, Door, GuestChanges
from spikemesh.swarm.crdt.records import MAX_BUDGET_TOKENS, MAX_COUNTER
from spikemesh.swarm.crdt.settings import MAX_LEARNING_RATE, MAX_UNLIMITED_GUESTS

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/4 decision\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a decision."""

MAX_ROSTER_BYTES = 2 << 20
"""The limit for all decisions of a run together, because they travel in one message."""

MAX_DECISIONS = MAX_ROSTER_BYTES // 128
"""No decision that has an effect is smaller than 128 bytes."""

_DECODER = msgspec.msgpack.Decoder(DecisionBody)
_LIST_DECODER = msgspec.msgpack.Decoder(tuple[bytes, ...])


def sign_decision(body: DecisionBody, genesis: Genesis, admin_key: Ed25519PrivateKey) -> Decision:
    """Sign a decision.

    Raises:
        ModerationError: If `admin_key` is not the run's admin key, or if peers would reject the decision.
    """
    data = encode(body)
    try:
        return decode_decision(admin_key.sign(DOMAIN + data) + data, genesis, run_id=body.run_id)
    except InvalidData as error:
        raise ModerationError(f"cannot sign the decision: {error}") from error


def decode_decision(wire: bytes, genesis: Genesis, *, run_id: bytes) -> Decision:
    """Verify the signature of an untrusted decision, and decode it.

    Raises:
        InvalidData: If the run's admin has not signed it, or if it is malformed or from another run.
    """
    if not SIGNATURE_BYTES < len(wire) <= MAX_ROSTER_BYTES:
        raise InvalidData(f"a decision must have {SIGNATURE_BYTES + 1}..{MAX_ROSTER_BYTES} bytes, got {len(wire)}")
    signature = wire[:SIGNATURE_BYTES]
    data = wire[SIGNATURE_BYTES:]
    if not is_valid_signature(signature, DOMAIN + data, signer=genesis.admin):
        raise InvalidData("the decision has no valid signature from the run's admin")
    return _decode_body(wire, run_id)


def decode_new_decisions(wires: Iterable[bytes], roster: Roster, genesis: Genesis, *, run_id: bytes) -> list[Decision]:
    """Like `decode_decision`, for those of `wires` that `roster` lacks. Each is verified only once."""
    by_id = {compute_decision_id(wire): wire for wire in wires}
    new = (wire for decision_id, wire in by_id.items() if decision_id not in roster.decisions)
    return [decode_decision(wire, genesis, run_id=run_id) for wire in new]


def compute_decision_id(wire: bytes) -> bytes:
    return blake3(wire[SIGNATURE_BYTES:]).digest()


def count_roster_bytes(roster: Roster) -> int:
    """Return the size that `MAX_ROSTER_BYTES` limits."""
    return sum(len(decision.wire) for decision in roster.signed)


def encode_roster(roster: Roster) -> bytes:
    """Return the form in which a node stores its decisions. It is empty if there are none."""
    return encode([decision.wire for decision in roster.signed]) if roster.signed else b""


def split_roster(data: bytes) -> tuple[bytes, ...]:
    """Return the encoded decisions in the result of `encode_roster`. Raise `InvalidData` if it is something else."""
    return parse(_LIST_DECODER, data, "list of decisions") if data else ()


def decode_stored_roster(data: bytes, genesis: Genesis, run_id: bytes) -> Roster:
    """Undo `encode_roster`, without verifying signatures."""
    decisions = (_decode_body(wire, run_id) for wire in split_roster(data))
    return Roster.initial(genesis, run_id).insert(decisions)


def _decode_body(wire: bytes, run_id: bytes) -> Decision:
    body = parse_canonical(_DECODER, wire[SIGNATURE_BYTES:], "decision")
    if body.run_id != run_id:
        raise InvalidData(f"the decision belongs to another run: {body.run_id[:4].hex()} instead of {run_id[:4].hex()}")
    for problem in _find_problems(body):
        raise InvalidData(problem)
    return Decision(compute_decision_id(wire), body, wire)


def _find_problems(body: DecisionBody) -> Iterator[str]:
    yield from check_range("seq", body.seq, 1, MAX_COUNTER)
    yield from check_range("num_updates", body.num_updates, 0, MAX_COUNTER)
    keys = [*body.banned, *body.sealers, *body.exempt]
    for invite in (*body.invites, *body.guest_invites):
        yield from check_range("length of an invite's name", len(invite.name), 1, MAX_LABEL_CHARS)
        keys.append(invite.key)
    for revocation in body.revocations:
        keys += [revocation.invite, *revocation.kept]
    yield from _check_sizes(keys)
    if body.guests is not None:
        yield from _find_guest_problems(body.guests)
    if body.num_tokens < 0:
        yield f"num_tokens must not be negative, got {body.num_tokens}"
    if body.steering is not None:
        yield from check_range("number of a change of settings", body.steering.number, 1, MAX_COUNTER)
        yield from find_settings_problems(body.steering.changes)

    reset = body.reset
    is_restore = reset is not None and reset.kind == "restore"
    if is_restore != (body.restored is not None):
        yield "a decision must name a restored manifest exactly if its history reset is a restore"
    if body.restored is not None:
        yield from _find_rank_problems(body.restored)
    if reset is None:
        return
    if reset.parent is None:
        yield "a history reset must have a parent"
        return
    yield from check_range("number of the parent's removed sealers", reset.parent.num_removed_sealers, 0, MAX_COUNTER)
    yield from check_range("number of the parent", reset.parent.number, 0, MAX_COUNTER)
    yield from check_range("number of a history reset", reset.number, reset.parent.number + 1, MAX_COUNTER)
    yield from check_range("rollback_id", reset.rollback_id, 0, MAX_COUNTER)
    hashes = (reset.parent.id, reset.removals_hash, reset.history_hash)
    yield from _check_sizes([*hashes, *reset.removed_sealers, *reset.removed_sample])
    if not is_strictly_ascending(reset.removed_sealers):
        yield "the removed sealers must be strictly ascending"


def _find_guest_problems(changes: GuestChanges) -> Iterator[str]:
    codes = list(changes.withdrawn)
    for approval in changes.approvals:
        codes += [approval.code, approval.voucher] if approval.voucher else [approval.code]
        yield from check_range("length of an approval's name", len(approval.name), 0, MAX_LABEL_CHARS)
        yield from check_range("number of an opening", approval.opening or 0, 0, MAX_COUNTER)
    if any(len(code) != CODE_BYTES for code in codes):
        yield f"each code in a decision must have {CODE_BYTES} bytes"
    for voucher in changes.vouchers:
        yield from find_voucher_problems(voucher)


def _find_door_problems(door: Door) -> Iterator[str]:
    if door.max_guests is not None:
        yield from check_range("the number of guests", door.max_guests, 1, MAX_PCS)
    if door.until_s is not None:
        yield from check_range("the end of an opening", door.until_s, 0, MAX_COUNTER)
        if door.max_guests is None:
            yield "an opening with an end must also limit its guests"


def _find_rank_problems(rank: Rank) -> Iterator[str]:
    for counter in (rank.reset.num_removed_sealers, rank.reset.number, rank.num_updates):
        yield from check_range("a counter of the restored manifest", counter, 0, MAX_COUNTER)
    if rank.scored_tokens < 0:
        yield f"the scored tokens of the restored manifest must not be negative, got {rank.scored_tokens}"
    yield from _check_sizes([rank.reset.id, rank.id])


def find_settings_problems(settings: Settings) -> Iterator[str]:
    """Yield a message for each value that is out of range."""
    if settings.budget_tokens is not None:
        yield from check_range("the budget", settings.budget_tokens, 1, MAX_BUDGET_TOKENS)
    if settings.learning_rate is not None and not 0 < settings.learning_rate <= MAX_LEARNING_RATE:
        yield f"the learning rate must be above 0 and at most {MAX_LEARNING_RATE:g}, got {settings.learning_rate}"
    if settings.round_s is not None:
        yield from check_range("the seconds of a round", settings.round_s, *ROUND_S_RANGE)
    if settings.round_tokens is not None:
        yield from check_range("the tokens of a round", settings.round_tokens, 1, MAX_TOKENS)
    if settings.door is not None:
        yield from _find_door_problems(settings.door)
    yield from find_apply_at_problems(settings.apply_at or "")
    unlimited = settings.unlimited_guests or ()
    yield from check_range("the number of guests without a limit", len(unlimited), 0, MAX_UNLIMITED_GUESTS)
    yield from _check_sizes(unlimited)


def _check_sizes(keys: Iterable[bytes]) -> Iterator[str]:
    if any(len(key) != HASH_BYTES for key in keys):
        yield f"each key and each hash in a decision must have {HASH_BYTES} bytes"
