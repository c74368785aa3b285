"""Encode, sign and validate records and the genesis.

A record's body is an `Update`. It may include a proof that the signer holds an invite. Whether that invite is still
active is for the caller to check.

The encoding is canonical MessagePack, in which each value has exactly one encoding. Only an aggregate's entries have a
format of their own (see `entries`).

    encoded record = 64-byte Ed25519 signature of (DOMAIN + encoded body), followed by the encoded body
    proof          = an invite's Ed25519 signature of (PROOF_DOMAIN + run id + signer)
    record id      = BLAKE3(encoded record)
    run id         = BLAKE3(encoded genesis)

Encoding and decoding share their checks. The `_find_*_problems` and `check_*` generators yield one message per
violation. Encoders raise the first message as a `ValueError`, and decoders raise it as `InvalidData`.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
from blake3 import blake3

from spikemesh.errors import InvalidData, UnsupportedFormat, advise_upgrade, check_format
from spikemesh.swarm.codec.buffers import MAX_BUFFER_DIMENSIONS, MAX_BUFFERS, MAX_TOTAL_BUFFER_BYTES
from spikemesh.swarm.codec.canonical import HASH_BYTES, ID_BYTES, encode, is_strictly_ascending, parse, parse_canonical
from spikemesh.swarm.codec.delta import MAX_COORDINATES, max_delta_bytes
from spikemesh.swarm.codec.entries import NUM_NAME_SIZES, decode_entries, encode_entries
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES, is_valid_signature
from spikemesh.swarm.crdt import WEIGHT_ONE, Genesis, Proof, Record, Update
from spikemesh.swarm.crdt.branches import MAX_SEQ, MAX_WORKERS, VECTOR_ENTRY
from spikemesh.swarm.crdt.guest_list import CODE_BYTES, MAX_APPLY_AT_CHARS, MAX_CARRIED_VOUCHERS, MAX_PCS, Voucher
from spikemesh.swarm.crdt.records import (
    FORMAT,
    MAX_AGGREGATE_ENTRIES,
    MAX_BUDGET_TOKENS,
    MAX_COUNTER,
    MAX_CREDITED_WORKERS,
    MAX_EARLIER_DATASETS,
    MAX_EARLIER_TIMELINES,
    MAX_FRAGMENTS,
    MAX_TIMELINE_ID,
    Ancestry,
    Scalar,
)
from spikemesh.utils.coordinates import TensorSpec

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

DOMAIN = b"spikemesh/4 record\0"
"""Prepended to the signed data, so that a signature made for another purpose is never valid for a record."""

PROOF_DOMAIN = b"spikemesh/4 invite\0"

MAX_RECORD_BYTES = 30 << 10
"""Upper bound on the size of an encoded record. Only an aggregate can have more than 3,330 bytes."""

MAX_ENTRY_NAME_BYTES = NUM_NAME_SIZES - 1
MAX_ENTRY_UPDATES = 127
"""The limits on the name and the number of updates of one guest in an aggregate."""

MAX_LABEL_CHARS = 32
"""Maximum length of the name of a node or an invite."""

MAX_ROUNDS = 1 << 20
MAX_TOKENS = 1 << 38
"""The most tokens of one update. The total of the longest possible history then fits in MessagePack's 64 bits."""
MAX_BLOB_BYTES = 1 << 40

MAX_GENESIS_BYTES = 4 << 20
"""Enough for the list of a dataset's files, and small enough for one message."""
MAX_PACKED_FILES_BYTES = 3584 << 10
"""The most that the model's files may take of that."""
MAX_REFERENCE_LOSSES = 1024
MAX_TENSORS = 65_536
MAX_ELEMENTS = 1 << 48
"""Maximum number of elements in a tensor, enough for a sparse matrix with 2**24 rows and columns."""
MAX_DIMENSIONS = 8
MAX_NAME_CHARS = 256
MAX_CONFIG_KEYS = 256
MAX_CONFIG_VALUE_CHARS = 1 << 19
"""A model's config may hold its whole tokenizer."""
MIN_FIXED_POINT_EXPONENT = -64

ROUND_S_RANGE = (0.1, 86_400.0)
"""The shortest and the longest round that a public run can set for its guests."""


class _EncodedUpdate(Update, frozen=True, kw_only=True):
    """An update whose entries are encoded."""

    aggregate: bytes | None = None  # type: ignore[assignment]


_BODY_DECODER = msgspec.msgpack.Decoder(_EncodedUpdate)
_GENESIS_DECODER = msgspec.msgpack.Decoder(Genesis)


class _GenesisHeader(msgspec.Struct):
    """The genesis field that determines whether this version of spikemesh can read the rest of the genesis."""

    format: int


_HEADER_DECODER = msgspec.msgpack.Decoder(_GenesisHeader)


def sign_record(body: Update, private_key: Ed25519PrivateKey) -> Record:
    """Sign an update. In the result, the floats of an aggregate's entries are rounded as other nodes will see them.

    Raises:
        ValueError: If `private_key` is not the key of `body.signer`, or a field is out of range.
    """
    public_key = private_key.public_key().public_bytes_raw()
    if body.signer != public_key:
        raise ValueError(f"the signer {body.signer.hex()[:8]} does not match the signing key {public_key.hex()[:8]}")
    for problem in _find_body_problems(body):
        raise ValueError(problem)
    data = encode_update(body)
    wire = private_key.sign(DOMAIN + data) + data
    return Record(blake3(wire).digest(), _decode_update(data) if body.aggregate else body, wire)


def encode_update(body: Update) -> bytes:
    """Return the encoded body of a record, without checking it."""
    fields = msgspec.structs.asdict(body)
    if body.aggregate is not None:
        fields["aggregate"] = encode_entries(body.aggregate)
    return encode(_EncodedUpdate(**fields))


def _decode_update(data: bytes) -> Update:
    encoded = parse_canonical(_BODY_DECODER, data, "record")
    fields = msgspec.structs.asdict(encoded)
    if encoded.aggregate is not None:
        fields["aggregate"] = decode_entries(encoded.aggregate)
    return Update(**fields)


def decode_record(wire: bytes, *, run_id: bytes) -> Record:
    """Decode an untrusted record, and verify its signature and its proof.

    Raises:
        InvalidData: If the record is malformed, not canonical, out of range, from another run, or has an invalid
            signature.
    """
    record = decode_stored_record(wire, run_id=run_id)
    signer = record.body.signer
    proof = record.body.proof
    signature = wire[:SIGNATURE_BYTES]
    data = wire[SIGNATURE_BYTES:]
    if not is_valid_signature(signature, DOMAIN + data, signer=signer):
        raise InvalidData(f"the record has no valid signature from its signer {signer.hex()[:8]}")
    if proof is not None and not is_valid_proof(proof, run_id, signer):
        raise InvalidData(f"the record's invite has not signed the key of its signer {signer.hex()[:8]}")
    return record


def sign_proof(run_id: bytes, node_key: bytes, invite: Ed25519PrivateKey) -> Proof:
    """Return the proof that the node with the public key `node_key` holds the private key of an invite."""
    return Proof(invite.public_key().public_bytes_raw(), invite.sign(PROOF_DOMAIN + run_id + node_key))


@lru_cache(maxsize=4096)  # All records of one signer have the same proof.
def is_valid_proof(proof: Proof, run_id: bytes, node_key: bytes) -> bool:
    """Return whether `proof` was made for this run and this node. The invite may still be unknown or revoked."""
    return is_valid_signature(proof.signature, PROOF_DOMAIN + run_id + node_key, signer=proof.invite)


def decode_stored_record(wire: bytes, *, run_id: bytes) -> Record:
    """Decode a record without verifying signatures. Trust it only if this node or a sealer has verified them."""
    if not SIGNATURE_BYTES < len(wire) <= MAX_RECORD_BYTES:
        raise InvalidData(f"a record must have {SIGNATURE_BYTES + 1}..{MAX_RECORD_BYTES} bytes, got {len(wire)}")
    body = _decode_update(wire[SIGNATURE_BYTES:])
    if body.run_id != run_id:
        raise InvalidData(f"the record belongs to another run: {body.run_id[:4].hex()} instead of {run_id[:4].hex()}")
    for problem in _find_body_problems(body):
        raise InvalidData(problem)
    return Record(blake3(wire).digest(), body, wire)


def encode_genesis(genesis: Genesis) -> bytes:
    """Return the canonical encoding of a genesis.

    Raises:
        ValueError: If peers would reject the genesis.
    """
    for problem in _find_genesis_problems(genesis):
        raise ValueError(problem)
    data = encode(genesis)
    if len(data) > MAX_GENESIS_BYTES:
        raise ValueError(f"a genesis may have at most {MAX_GENESIS_BYTES} bytes, got {len(data)}")
    return data


def decode_genesis(data: bytes) -> Genesis:
    """Decode and validate an untrusted genesis.

    Raises:
        UnsupportedFormat: If the run has a different format version.
        InvalidData: If the genesis is malformed, not canonical or out of range.
    """
    if len(data) > MAX_GENESIS_BYTES:
        raise InvalidData(f"a genesis may have at most {MAX_GENESIS_BYTES} bytes, got {len(data)}")
    header = parse(_HEADER_DECODER, data, "genesis")
    check_format("this run", header.format, FORMAT)
    genesis = parse_canonical(_GENESIS_DECODER, data, "genesis")
    for problem in _find_genesis_problems(genesis):
        raise InvalidData(problem)
    return genesis


def decode_downloaded_genesis(data: bytes, run_id: bytes) -> Genesis:
    """Decode the genesis of the run `run_id`. The hash is checked first, so that no peer can fake a later version.

    Raises:
        InvalidData: If `data` does not have that hash.
        UnsupportedFormat: If it has, and is therefore what the run's founder wrote, but this version cannot read it.
    """
    if blake3(data).digest() != run_id:
        raise InvalidData(f"the downloaded genesis does not belong to run {run_id.hex()[:8]}")
    try:
        return decode_genesis(data)
    except InvalidData as error:
        raise UnsupportedFormat(error.problem, hint=error.hint or advise_upgrade()) from error


def compute_run_id(genesis: Genesis) -> bytes:
    """Return the run id, which is the BLAKE3 hash of the encoded genesis."""
    return blake3(encode_genesis(genesis)).digest()


def _find_body_problems(body: Update) -> Iterator[str]:
    yield from _check_length("run_id", body.run_id, HASH_BYTES)
    yield from _check_length("signer", body.signer, ID_BYTES)
    yield from check_proof(body.proof)
    yield from _find_aggregate_problems(body)
    yield from check_range("rollback_id", body.rollback_id, 0, MAX_COUNTER)
    yield from check_range("weight", body.weight, 1, WEIGHT_ONE)
    yield from _check_length("delta_hash", body.delta_hash, HASH_BYTES)
    yield from check_range("delta_bytes", body.delta_bytes, 1, max_delta_bytes(MAX_COORDINATES))
    yield from check_range("seq", body.seq, 1, MAX_COUNTER)
    yield from check_range("round", body.round, 1, MAX_ROUNDS)
    yield from check_range("clock", body.clock, 0, MAX_COUNTER)
    if body.version_vector is not None:
        num_entries, remainder = divmod(len(body.version_vector), VECTOR_ENTRY.size)
        if remainder or num_entries > MAX_WORKERS:
            yield f"a version vector must have at most {MAX_WORKERS} entries of {VECTOR_ENTRY.size} bytes"
        yield from check_range("seq", body.seq, 1, MAX_SEQ)  # The others' vectors must be able to list it.
    yield from check_range("num_tokens", body.num_tokens, 0, MAX_TOKENS)
    yield from check_range("step", body.step, 0, MAX_COUNTER)
    yield from check_range("time_s", body.time_s, 0, MAX_COUNTER)
    yield from check_range("length of the name", len(body.name), 0, MAX_LABEL_CHARS)
    if body.loss_change is not None and not math.isfinite(body.loss_change):
        yield f"loss_change must be finite, got {body.loss_change}"
    if body.delay is not None and not 0 <= body.delay < math.inf:
        yield f"delay must be finite and not negative, got {body.delay}"
    yield from check_range("fragment", body.fragment, 0, MAX_FRAGMENTS - 1)
    if body.timeline is not None:
        earlier = body.timeline.earlier
        yield from check_range("number of earlier timelines", len(earlier), 0, MAX_EARLIER_TIMELINES)
        yield from check_range("id of the timeline", body.timeline.id, 1, MAX_TIMELINE_ID)
        for end in earlier:
            yield from check_range("id of an earlier timeline", end.id, 1, MAX_TIMELINE_ID)
            yield from check_range("seq of an earlier timeline", end.seq, 1, MAX_COUNTER)


def _find_aggregate_problems(body: Update) -> Iterator[str]:
    if body.aggregate is None:
        return
    yield from check_range("number of an aggregate's entries", len(body.aggregate), 0, MAX_AGGREGATE_ENTRIES)
    if not is_strictly_ascending([entry.key for entry in body.aggregate]):
        yield "the keys of an aggregate must be strictly ascending"
    if body.proof is not None:
        yield "an aggregate must not have a proof, because its signer needs no invite"
    if body.num_tokens != sum(entry.num_counted_tokens for entry in body.aggregate):
        yield "the tokens of an aggregate must be the total of its entries"
    for entry in body.aggregate:
        yield from _check_length("a guest's key", entry.key, ID_BYTES)
        yield from check_range("a guest's seq", entry.seq, 1, MAX_COUNTER)
        yield from check_range("a guest's round", entry.round, 1, MAX_ROUNDS)
        yield from check_range("a guest's num_updates", entry.num_updates, 0, MAX_ENTRY_UPDATES)
        yield from check_range("a guest's num_tokens", entry.num_tokens, 0, MAX_TOKENS if entry.num_updates else 0)
        yield from check_range("a guest's num_excess_tokens", entry.num_excess_tokens, 0, entry.num_tokens)
        yield from check_range("a guest's proven_tokens", entry.proven_tokens, 0, MAX_COUNTER)
        yield from check_range("a guest's speed", entry.speed, 0, MAX_TOKENS)
        yield from check_range("a guest's step", entry.step, 0, MAX_COUNTER)
        yield from check_range("size of a guest's name", len(entry.name.encode()), 0, MAX_ENTRY_NAME_BYTES)
        if not math.isfinite(entry.reputation):
            yield f"a guest's reputation must be finite, got {entry.reputation}"
        if not 0 <= entry.size <= MAX_COUNTER:
            yield f"a guest's size must be from 0 to {MAX_COUNTER}, got {entry.size}"
        if not 0 <= entry.weight <= 1:
            yield f"a guest's weight must be from 0 to 1, got {entry.weight}"


def _find_genesis_problems(genesis: Genesis) -> Iterator[str]:
    yield from check_range("format", genesis.format, FORMAT, FORMAT)
    yield from check_range("length of the run's name", len(genesis.name), 1, MAX_NAME_CHARS)
    yield from _check_length("admin", genesis.admin, ID_BYTES)
    yield from _check_length("founder", genesis.founder, ID_BYTES)
    yield from _check_length("default_invite", genesis.default_invite, ID_BYTES)
    yield from _check_length("init_hash", genesis.init_hash, HASH_BYTES)
    yield from check_range("init_bytes", genesis.init_bytes, 1, MAX_BLOB_BYTES)
    yield from check_range("fixed_point_exponent", genesis.fixed_point_exponent, MIN_FIXED_POINT_EXPONENT, 0)
    yield from check_range("length of the architecture's name", len(genesis.architecture), 0, MAX_NAME_CHARS)
    yield from _find_budget_problems(genesis)
    yield from _find_round_problems(genesis)
    yield from _find_config_problems("model", genesis.model)
    yield from check_range("size of model_files", len(genesis.model_files), 0, MAX_PACKED_FILES_BYTES)
    yield from check_range("number of reference losses", len(genesis.reference_losses), 0, MAX_REFERENCE_LOSSES)
    if not all(map(math.isfinite, genesis.reference_losses)):
        yield "the reference losses must be finite"
    yield from _find_config_problems("train", genesis.train)
    yield from _find_config_problems("outer", genesis.outer)
    yield from check_range("number of tensors", len(genesis.tensors), 1, MAX_TENSORS)
    if not is_strictly_ascending([spec.name for spec in genesis.tensors]):
        yield "tensor names must be strictly ascending"
    for spec in genesis.tensors:
        yield from _find_tensor_problems(spec)
    yield from check_range("number of coordinates", genesis.num_coordinates, 1, MAX_COORDINATES)
    yield from _find_buffer_problems(genesis)
    yield from _find_local_tensor_problems(genesis)
    if genesis.ancestry:
        yield from _find_ancestry_problems(genesis.ancestry)
    if genesis.admission:
        if not genesis.is_public:
            yield "only a public run can have rules of admission"
        yield from find_apply_at_problems(genesis.admission.apply_at)
        yield from check_range("number of vouchers", len(genesis.admission.vouchers), 0, MAX_CARRIED_VOUCHERS)
        for voucher in genesis.admission.vouchers:
            yield from find_voucher_problems(voucher)


def find_apply_at_problems(apply_at: str) -> Iterator[str]:
    if len(apply_at) > MAX_APPLY_AT_CHARS or not apply_at.isprintable():
        yield f"the place for codes (--apply-at) must be one line of at most {MAX_APPLY_AT_CHARS} printable characters"


def find_voucher_problems(voucher: Voucher) -> Iterator[str]:
    yield from _check_length("a voucher's code", voucher.code, CODE_BYTES)
    yield from check_range("the number of PCs", voucher.num_pcs, 1, MAX_PCS)
    yield from check_range("length of a link's name", len(voucher.name), 0, MAX_LABEL_CHARS)


def _find_ancestry_problems(ancestry: Ancestry) -> Iterator[str]:
    yield from check_range("number of earlier workers", len(ancestry.workers), 0, MAX_CREDITED_WORKERS)
    yield from check_range("number of other earlier workers", ancestry.num_other_workers, 0, MAX_COUNTER)
    yield from check_range("number of earlier datasets", len(ancestry.datasets), 0, MAX_EARLIER_DATASETS)
    for name in (*ancestry.datasets, *(worker.name for worker in ancestry.workers)):
        yield from check_range("length of a name from an earlier run", len(name), 0, MAX_NAME_CHARS)
    for worker in ancestry.workers:
        if not re.fullmatch("[0-9a-f]{16}", worker.key) or worker.num_updates < 1 or worker.num_tokens < 0:
            yield "an earlier worker needs a key of 16 hex digits, an update, and no negative number of tokens"


def _find_budget_problems(genesis: Genesis) -> Iterator[str]:
    if genesis.budget_tokens is not None and genesis.round_tokens is not None:
        yield from check_range("budget_tokens", genesis.budget_tokens, 1, MAX_BUDGET_TOKENS)
        yield from check_range("round_tokens", genesis.round_tokens, 1, MAX_TOKENS)
    elif genesis.budget_tokens is not None or genesis.round_tokens is not None:
        yield "a genesis must have both budget_tokens and round_tokens, or neither"


def _find_round_problems(genesis: Genesis) -> Iterator[str]:
    max_fragments = min(MAX_FRAGMENTS, max(1, genesis.num_coordinates)) if genesis.is_public else 1
    yield from check_range("number of fragments", genesis.num_fragments, 1, max_fragments)
    if genesis.max_audited_tokens is not msgspec.UNSET:
        yield from check_range("max_audited_tokens", genesis.max_audited_tokens, 1, MAX_TOKENS)
        if not genesis.is_public:
            yield "only a public run can have max_audited_tokens"
    shortest_s, longest_s = ROUND_S_RANGE
    for name, seconds in (("round_s", genesis.round_s), ("min_round_s", genesis.min_round_s)):
        if seconds is None or seconds is msgspec.UNSET:
            continue
        if not shortest_s <= seconds <= longest_s:
            yield f"{name} must be in {shortest_s}..{longest_s}, got {seconds}"
        if not genesis.is_public:
            yield f"only a public run can have {name}"


def _find_tensor_problems(spec: TensorSpec) -> Iterator[str]:
    yield from check_range("length of a tensor's name", len(spec.name), 1, MAX_NAME_CHARS)
    yield from check_range("number of a tensor's dimensions", len(spec.shape), 0, MAX_DIMENSIONS)
    if not all(1 <= size <= MAX_ELEMENTS for size in spec.shape) or math.prod(spec.shape) > MAX_ELEMENTS:
        yield f"tensor {spec.name:.64} must have 1..{MAX_ELEMENTS} elements"
    elif spec.num_coordinates != math.prod(spec.shape) and not spec.masked:
        yield f"tensor {spec.name:.64} has no mask, so its num_coordinates must equal its number of elements"
    else:
        yield from check_range("number of coordinates in a tensor", spec.num_coordinates, 0, math.prod(spec.shape))


def _find_buffer_problems(genesis: Genesis) -> Iterator[str]:
    yield from check_range("number of buffers", len(genesis.buffers), 0, MAX_BUFFERS)
    if not is_strictly_ascending([spec.name for spec in genesis.buffers]):
        yield "buffer names must be strictly ascending"
    trainable = {spec.name for spec in genesis.tensors}
    for spec in genesis.buffers:
        yield from check_range("length of a buffer's name", len(spec.name), 1, MAX_NAME_CHARS)
        yield from check_range("number of a buffer's dimensions", len(spec.shape), 0, MAX_BUFFER_DIMENSIONS)
        # NumPy refuses even an empty array if its other dimensions are too large.
        if min(spec.shape, default=0) < 0 or math.prod(size or 1 for size in spec.shape) > MAX_ELEMENTS:
            yield f"buffer {spec.name:.64} has an impossible shape"
        if spec.name in trainable:
            yield f"tensor {spec.name:.64} cannot be both trainable and a buffer"
    num_bytes = sum(spec.num_bytes for spec in genesis.buffers)
    yield from check_range("total size of the buffers", num_bytes, 0, MAX_TOTAL_BUFFER_BYTES)


def _find_local_tensor_problems(genesis: Genesis) -> Iterator[str]:
    yield from check_range("number of local tensors", len(genesis.local_tensors), 0, MAX_TENSORS)
    if not is_strictly_ascending([tensor.name for tensor in genesis.local_tensors]):
        yield "local tensor names must be strictly ascending"
    trainable = {spec.name for spec in genesis.tensors}
    targets = trainable | {tensor.name for tensor in genesis.local_tensors if tensor.kind in ("frozen", "copy")}
    for tensor in genesis.local_tensors:
        yield from check_range("length of a local tensor's name", len(tensor.name), 1, MAX_NAME_CHARS)
        yield from check_range("length of a local tensor's identity", len(tensor.identity), 0, MAX_NAME_CHARS)
        if tensor.name in trainable:
            yield f"tensor {tensor.name:.64} cannot be both trainable and local"
        if tensor.kind == "tied" and tensor.identity not in targets:
            yield f"tensor {tensor.name:.64} is tied to a parameter that the run does not have"


def _find_config_problems(section: str, config: dict[str, Scalar]) -> Iterator[str]:
    yield from check_range(f"number of keys in the {section} config", len(config), 0, MAX_CONFIG_KEYS)
    for key, value in config.items():
        yield from check_range(f"length of a key in the {section} config", len(key), 1, MAX_NAME_CHARS)
        if isinstance(value, str):
            yield from check_range(f"length of {section}.{key:.64}", len(value), 0, MAX_CONFIG_VALUE_CHARS)
        elif not math.isfinite(value) or (abs(value) >= 1 << 63 and isinstance(value, int)):
            yield f"{section}.{key:.64} must be a finite 64-bit number"


def check_proof(proof: Proof | None) -> Iterator[str]:
    """Yield a message for each field of `proof` whose length is wrong."""
    if proof is not None:
        yield from _check_length("invite", proof.invite, ID_BYTES)
        yield from _check_length("invite's signature", proof.signature, SIGNATURE_BYTES)


def check_range(name: str, value: float, lowest: float, highest: float) -> Iterator[str]:
    """Yield a message if `value` is not in `lowest..highest`."""
    if not lowest <= value <= highest:
        yield f"{name} must lie in {lowest}..{highest}, got {value}"


def _check_length(name: str, value: bytes, num_bytes: int) -> Iterator[str]:
    """Yield a message if the length of `value` is not `num_bytes`."""
    if len(value) != num_bytes:
        yield f"{name} must have {num_bytes} bytes, got {len(value)}"
