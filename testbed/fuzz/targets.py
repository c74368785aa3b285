"""One fuzz target per format. A target decodes an input, and asserts properties of the result if the input is valid.

Only the decoder's documented exception counts as a rejection, and only where the input is first decoded. Any other
exception is a finding. No mutation can produce a valid signature or checksum, so the targets bypass or add them.
"""

from __future__ import annotations

import asyncio
import base64
import json
import lzma
import os
import pkgutil
import shlex
import tempfile
import zlib
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import IO, Any, TypeVar
from unittest import mock

import msgspec
import numpy as np
import safetensors
from msgspec.structs import replace
from starlette.requests import Request
from tokenizers import Tokenizer

from spikemesh.checkpoint.io.safetensors_file import open_safetensors
from spikemesh.diloco.outer import OuterConfig
from spikemesh.errors import DataError, InvalidData, TicketError
from spikemesh.lm.data import formats
from spikemesh.lm.data.decoding import tables
from spikemesh.lm.data.decoding.conversations import Conversation
from spikemesh.lm.data.decoding.rows import RowReader
from spikemesh.lm.data.files import RangeFile
from spikemesh.lm.dataset import list_guest_options, read_run_dataset
from spikemesh.lm.registry import unpack_files
from spikemesh.lm.tokenizer import foreign
from spikemesh.lm.tokenizer.chat import PROMPT_END, PROMPT_MARK, PROMPT_START
from spikemesh.lm.tokenizer.files import CHAT_TEMPLATE, TOKENIZER_CONFIG, TokenizerSettings, read_settings
from spikemesh.lm.tokenizer.protocol import unmask
from spikemesh.lm.tokenizer.sandbox import describe_error
from spikemesh.lm.train import TrainConfig
from spikemesh.models.spiking.model import ModelConfig, read_model_file
from spikemesh.models.spiking.model.runtime_file import find_runtime_file
from spikemesh.models.transformers import files
from spikemesh.models.transformers.family import TransformersConfig
from spikemesh.public import protocol, signs
from spikemesh.public.limits import get_round_s
from spikemesh.run.config.limits import LIMITS
from spikemesh.run.config.node_config import NodeConfig, get_changed_options
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm import codec, crdt
from spikemesh.swarm.codec import decisions, entries, manifests, pages, ticket
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.codec.records import _find_body_problems, encode_update
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.ui.dashboard import access
from spikemesh.ui.dashboard.controls import list_control_routes
from spikemesh.ui.site import release
from testbed.deltas import to_fixed_point
from testbed.fuzz import seeds, table_seeds
from testbed.fuzz.mutators import (
    mutate_arrow,
    mutate_delta,
    mutate_header,
    mutate_json,
    mutate_msgpack,
    mutate_parquet,
    mutate_request,
    mutate_zstd,
)
from testbed.reference_kernels import use_reference_kernels
from testbed.sealing import get_removed, get_visible
from testbed.simulator.fixtures import GENESIS, RUN_ID

T = TypeVar("T")

CRASHES = Path(__file__).parent / "crashes"
CONFIG_DECODER = msgspec.msgpack.Decoder(dict[str, crdt.records.Scalar])
TOKENIZER_DECODER = msgspec.json.Decoder(dict[str, Any])
CHAT_DECODER = msgspec.json.Decoder(tuple[list[str], Any])
VOCAB_SIZE = 16
SIGNATURE = seeds.RECORDS[0].wire[:SIGNATURE_BYTES]


@dataclass(frozen=True)
class Target:
    """A format to fuzz.

    Attributes:
        check: Returns whether an input is valid, and raises an exception on a finding.
        make_seeds: Returns valid inputs.
        mutate: A mutation that preserves the format's structure. It complements the fuzzer's byte mutations.
        may_reserve: Whether only the memory that is written counts, and not the address space that is reserved.
    """

    check: Callable[[bytes], bool]
    make_seeds: Callable[[], list[bytes]]
    mutate: Callable[[bytes, Random], bytes] | None = None
    may_reserve: bool = False


def try_decode(decode: Callable[..., T], *args: Any, error: type[Exception] = InvalidData, **kwargs: Any) -> T | None:
    """Return the decoded value, or None if the decoder raises its documented `error`."""
    try:
        return decode(*args, **kwargs)
    except error as rejection:
        cause: BaseException | None = rejection
        while cause := cause.__cause__:
            if isinstance(cause, MemoryError):  # The input was rejected only because the fuzzer limits memory.
                raise cause from None
        return None


def is_sampled(data: bytes) -> bool:
    """Select one input in 16 for a slow check, such as verifying a signature or reading a file."""
    return zlib.crc32(data) % 16 == 0


def check_delta(data: bytes) -> bool:
    size, wire = seeds.split_delta_input(data)
    if (packed := try_decode(codec.read_delta, wire, num_coordinates=size)) is None:
        with use_reference_kernels():  # Unlike the compiled decoder, the reference shows its branches to the fuzzer.
            assert try_decode(codec.read_delta, wire, num_coordinates=size) is None
        return False
    unpacked = packed.unpack()
    assert codec.encode_delta(unpacked) == wire
    zero = _make_zero(size)
    sums = [zero.accumulate([(delta, crdt.WEIGHT_ONE)]).chunks for delta in (packed, to_fixed_point(unpacked))]
    assert all(np.array_equal(ours.values, reference.values) for ours, reference in zip(*sums, strict=True))
    return True


_make_zero = cache(crdt.Accumulator.zero)


def check_signs(data: bytes) -> bool:
    size, wire = seeds.split_delta_input(data)
    if (delta := try_decode(signs.read_signs, wire, num_coordinates=size)) is None:
        return False
    assert signs.encode_signs([delta], size) == wire
    values = delta[:]
    assert values.shape == (size,) and np.isfinite(values).all()
    assert np.array_equal(signs.SignDelta.from_values(values, delta.selection)[:], values)
    start = zlib.crc32(data) % size
    assert np.array_equal(delta[start:], values[start:])
    return True


def check_record(body: bytes) -> bool:
    if (record := try_decode(codec.decode_stored_record, SIGNATURE + body, run_id=RUN_ID)) is None:
        return False
    assert encode_update(record.body) == body
    if is_sampled(body):
        is_signed = try_decode(codec.decode_record, record.wire, run_id=RUN_ID) is not None
        assert is_signed == (record == seeds.RECORDS[0])
    return True


def check_entries(data: bytes) -> bool:
    """Decode `data` as the entries of an aggregate. Those that a record may have must have no other encoding."""
    if (listed := try_decode(entries.decode_entries, data)) is None:
        return False
    num_tokens = sum(entry.num_tokens - entry.num_excess_tokens for entry in listed)
    if any(_find_body_problems(replace(seeds.RECORDS[1].body, aggregate=listed, num_tokens=num_tokens))):
        return False
    assert entries.encode_entries(listed) == data
    return True


def check_decision(body: bytes) -> bool:
    decision = try_decode(decisions._decode_body, SIGNATURE + body, RUN_ID)
    if decision is None:
        return False
    assert encode(decision.body) == body
    assert crdt.Decision.draft(decision.body).id == decision.id
    if is_sampled(body):
        assert try_decode(codec.decode_decision, decision.wire, GENESIS, run_id=RUN_ID) is None
    _apply_decisions([decision])
    return True


def check_roster(data: bytes) -> bool:
    roster = try_decode(decisions.decode_stored_roster, data, GENESIS, RUN_ID)
    if roster is None:
        return False
    assert decisions.decode_stored_roster(decisions.encode_roster(roster), GENESIS, RUN_ID).digest == roster.digest
    _apply_decisions(roster.signed)
    return True


def _apply_decisions(new: Sequence[crdt.Decision]) -> None:
    """A node must be able to apply any valid decisions, and to report on them."""
    records = seeds.RUN.with_decisions(new)
    assert records.roster.admitted.isdisjoint(records.roster.banned)
    assert records.tail.keys() <= seeds.RUN.tail.keys()
    assert get_round_s(records) > 0
    list(find_unmet_decisions(records))


def check_manifest(body: bytes) -> bool:
    if (signed := try_decode(manifests._decode_body, SIGNATURE + body, GENESIS, RUN_ID)) is None:
        return False
    assert encode(signed.body) == body
    if is_sampled(body):
        assert try_decode(codec.decode_manifest, signed.wire, GENESIS, run_id=RUN_ID) is None
    if seeds.RUN.roster.find_flaw(signed.body) is None:
        assert signed.body.signer in {GENESIS.admin, *seeds.RUN.roster.sealers}
        assert not signed.body.removals
    if signed.body.num_updates <= len(seeds.HISTORY):
        manifest = crdt.Manifest(signed, crdt.History(seeds.HISTORY[: signed.body.num_updates]))
        assert len(get_removed(manifest)) == sum(removal.stop - removal.start for removal in signed.body.removals)
        assert len(get_visible(manifest)) + len(get_removed(manifest)) == signed.body.num_updates
    return True


def check_page(data: bytes) -> bool:
    if (records := try_decode(pages.decode_page, data, RUN_ID, len(seeds.HISTORY))) is None:
        return False
    assert pack_records(records) == data and len(records) == len(seeds.HISTORY)
    return True


def check_message(data: bytes) -> bool:
    if (message := try_decode(codec.decode_message, data)) is None:
        return False
    assert codec.decode_message(codec.encode_message(message)) == message
    if isinstance(message, crdt.SyncMessage):
        response = crdt.respond(seeds.REPLICA, message)
        assert codec.decode_message(codec.encode_message(response)) == response
    return True


def check_guest_message(data: bytes) -> bool:
    """Decode `data` as a submission and as a receipt."""
    is_valid = False
    for decode in (protocol.decode_submission, protocol.decode_receipt):
        if (message := try_decode(decode, data)) is not None:
            assert decode(encode(message)) == message
            is_valid = True
    return is_valid


def check_ticket(data: bytes) -> bool:
    """Decode `data` as the text of a ticket if it starts like one, and otherwise as the payload behind the checksum."""
    if data.startswith(b"s"):
        text = data.decode(errors="surrogateescape")  # as in `sys.argv`
    else:
        text = ticket.PREFIX + base64.b32encode(ticket._compute_checksum(data) + data).decode().rstrip("=")
    if (decoded := try_decode(codec.decode_ticket, text, error=TicketError)) is None:
        return False
    assert codec.decode_ticket(codec.encode_ticket(**vars(decoded))) == decoded
    return True


def check_genesis(data: bytes) -> bool:
    if (genesis := try_decode(codec.decode_genesis, data)) is None:
        return False
    assert codec.encode_genesis(genesis) == data
    return True


def check_dataset(data: bytes) -> bool:
    """Decode `data` as the dataset of a genesis, and as that of a decision."""
    packed = zlib.compress(data)
    first = try_decode(read_run_dataset, replace(GENESIS, dataset=packed))
    later = try_decode(read_run_dataset, GENESIS, crdt.Settings(dataset=packed))
    assert later in (None, first)
    if first is not None:
        assert " ".join([first.name, *list_guest_options(first, NodeConfig())]).isprintable()
    return first is not None


def check_table(data: bytes) -> bool:
    """Read a dataset's file in a format that Python decodes. pyarrow's formats have targets of their own."""
    if data.startswith((formats.ARROW_STREAM_MAGIC, formats.PARQUET_MAGIC, *formats.ZSTD_MAGICS)):
        return False
    return _check_data_file(data, partial(try_decode, error=DataError))


def check_pyarrow_file(magics: bytes | tuple[bytes, ...], data: bytes) -> bool:
    """Read a dataset's file that pyarrow decodes. It reserves what a file claims to need, which may fail."""

    def try_read(read: Callable[..., T], *args: Any) -> T | None:
        with suppress(DataError):
            return read(*args)
        return None

    return data.startswith(magics) and _check_data_file(data, try_read)


def _check_data_file(data: bytes, try_read: Callable[..., Any]) -> bool:
    """Read a file whole, as a sample, and in two pieces as guests do, which must give the same rows."""
    cut = zlib.crc32(data) % (len(data) + 1)
    with (
        mock.patch.object(formats, "MAX_SEGMENT_BYTES", 1024),  # Otherwise no input would have several segments.
        # The corpus fills with files that reach the limit of decoding. The real one takes 0.25 s for each.
        mock.patch.multiple(tables, MIN_MAX_COST=1 << 15, MAX_COST_PER_BYTE=16),
    ):
        try_read(_read_rows, data, range(0), formats.Survey([range(cut // 2, cut + 1)]))
        first = try_read(_read_rows, data, range(cut))
        second = try_read(_read_rows, data, range(cut, len(data)))
        rows = try_read(_read_rows, data, range(len(data)))
    if rows is None or None in rows:
        return False
    # A piece has a lower limit of decoding than the whole file, so it alone may be rejected.
    assert first is None or second is None or first + second == rows
    return True


def _read_rows(data: bytes, offsets: range, survey: formats.Survey | None = None) -> list[bytes | None]:
    """Return the text of each row, or None for a bad one. A conversation becomes what its template would get."""
    file = RangeFile(lambda offset, num_bytes: data[offset : offset + num_bytes], len(data))
    texts: list[bytes | None] = []
    for row in formats.iter_rows(file, "data", offsets, "text", survey):
        if isinstance(row, Conversation):
            row = row.render(_make_echoing_tokenizer().render_chat)
        texts.append(None if isinstance(row, DataError) else row)
    return texts


@cache
def _make_echoing_tokenizer() -> foreign.ModelTokenizer:
    tokenizer = object.__new__(foreign.ModelTokenizer)
    tokenizer._sandbox = SimpleNamespace(call=lambda what, function, conversation, _: (conversation.encode(), ""))
    return tokenizer


def check_config(data: bytes) -> bool:
    """Decode `data` as each of the configs in a genesis."""
    if (values := try_decode(parse, CONFIG_DECODER, data, "config")) is None:
        return False
    configs = [
        try_decode(kind.from_run, values) for kind in (ModelConfig, TrainConfig, OuterConfig, TransformersConfig)
    ]
    for config in filter(None, configs):
        assert config.from_run(config.to_dict()) == config
    return any(configs)


def check_family_files(data: bytes) -> bool:
    """Check what a node parses outside of the sandbox in which transformers reads these files."""
    if (contents := try_decode(unpack_files, lzma.compress(data, preset=0))) is None:
        return False
    try_decode(files.read_stop_tokens, contents)
    try_decode(read_settings, contents, files.PROVENANCE, files.Provenance)
    try_decode(read_settings, contents, TOKENIZER_CONFIG, TokenizerSettings)
    config = try_decode(read_settings, contents, files.CONFIG, dict[str, Any])
    assert "auto_map" not in (config or {})
    return config is not None


class _SandboxInProcess:
    """Replaces `Sandbox`, so that the fuzzer sees the coverage. It reports failures likewise, but has no limits."""

    def __init__(self, target: str, *arguments: Any, **_limits: float) -> None:
        self._get_instance = cache(partial(pkgutil.resolve_name(target), *arguments))

    def call(self, what: str, function: str, *arguments: object) -> Any:
        try:
            with mock.patch.object(foreign, "sys", SimpleNamespace(modules={})):  # It would disable torch.
                result = getattr(self._get_instance(), function)(*arguments)
            return msgspec.msgpack.decode(encode(result))
        except BaseException as error:  # noqa: BLE001 (A panic in Rust is no `Exception`.)
            raise InvalidData(describe_error(error)) from None


def _open_tokenizer(contents: dict[str, Any], template: str | None = None) -> foreign.ModelTokenizer:
    model_files = {name: json.dumps(content).encode() for name, content in contents.items()}
    if template is not None:
        model_files[CHAT_TEMPLATE] = template.encode()
    with mock.patch.object(foreign, "Sandbox", _SandboxInProcess):
        return foreign.ModelTokenizer(model_files, VOCAB_SIZE)


def _check_encoding(tokenizer: foreign.ModelTokenizer, text: bytes) -> bool:
    """Tokens outside of the embedding would crash training, and offsets outside of the text the reader."""
    blocks = try_decode(list, tokenizer.iter_blocks(text, 0, 256))
    for tokens, offsets in blocks or ():
        assert (unmask(tokens) < len(tokenizer)).all() and len(tokenizer) <= VOCAB_SIZE
        assert ((offsets >= 0) & (offsets < len(text))).all()
        assert tokenizer.count_bytes(tokens) == len(tokenizer.decode(tokens))
    return blocks is not None


def check_tokenizer(data: bytes) -> bool:
    if (contents := try_decode(parse, TOKENIZER_DECODER, data, "tokenizer")) is None:
        return False
    if (tokenizer := try_decode(_open_tokenizer, contents)) is None:
        return False
    assert {tokenizer.end_of_text, *tokenizer.stop_tokens} <= set(range(VOCAB_SIZE))
    return _check_encoding(tokenizer, f"<s>The {PROMPT_START}hé</s>{PROMPT_END}".encode() + b"\xc3 e")


def check_chat(data: bytes) -> bool:
    """Render a row with a template. Marking the prompts must not change the text."""
    if (chat := try_decode(parse, CHAT_DECODER, data, "chat")) is None:
        return False
    template_parts, fields = chat
    row = RowReader("text", set()).read(fields)
    if not isinstance(row, Conversation):
        return False
    # The library never frees 10 kB of each tokenizer that has encoded a text. A node opens only one, and so do we.
    with mock.patch("tokenizers.Tokenizer", SimpleNamespace(from_buffer=_load_tokenizer_once)):
        tokenizer = try_decode(_open_tokenizer, _get_plain_tokenizer(), "".join(template_parts))
    if tokenizer is None:
        return False
    text = try_decode(row.render, tokenizer.render_chat)
    marked = try_decode(row.render, partial(tokenizer.render_chat, assistant_only=True))
    if not isinstance(text, bytes):
        return False
    if isinstance(marked, bytes):
        assert PROMPT_MARK.sub("", marked.decode()) == PROMPT_MARK.sub("", text.decode())
        assert len(tokenizer.remove_prompts(marked)) <= len(text)
        text = marked
    return _check_encoding(tokenizer, text)


_load_tokenizer_once = cache(Tokenizer.from_buffer)


@cache
def _get_plain_tokenizer() -> dict[str, Any]:
    return dict(json.loads(seeds.make_tokenizers()[0]))


def check_request(data: bytes) -> bool:
    """Post to the dashboard's controls. Only the secret gives access, and only limits may change."""
    head, _, body = data.partition(b"\n\n")
    path, *lines = head.split(b"\n")
    headers = [tuple(line.partition(b": ")[::2]) for line in lines]
    folder, controls = _open_controls()
    if path not in controls:
        return False

    async def receive() -> dict[str, Any]:
        return {"type": "http.request", "body": body}

    request = Request({"type": "http", "headers": headers, "client": None, "server": None}, receive)
    with (
        mock.patch.object(access, "_read_secret", lambda: seeds.DASHBOARD_SECRET),
        mock.patch.object(access, "is_other_users_connection", lambda *_: False),
        mock.patch.object(os, "fsync", lambda _: None),
    ):
        response = access.refuse_reading(request, None) or asyncio.run(controls[path](request))
    if response.status_code >= 400:
        assert response.status_code != 409  # That would mean that an earlier request has damaged the folder.
        return False
    assert seeds.DASHBOARD_SECRET.encode() in head
    assert get_changed_options(RunFolder(Path(folder.name)).read_config()).keys() <= set(LIMITS)
    return True


@cache
def _open_controls() -> tuple[tempfile.TemporaryDirectory[str], dict[bytes, Any]]:
    folder = tempfile.TemporaryDirectory()
    path = Path(folder.name)
    RunFolder(path).genesis_path.write_bytes(codec.encode_genesis(GENESIS))
    return folder, {route.path.encode(): route.endpoint for route in list_control_routes(path)}


def check_model(data: bytes) -> bool:
    """Check Python's reader of model files. The C runtime has a fuzzer of its own."""
    if (weights := try_decode(read_model_file, _write_scratch_file(data))) is None:
        return False
    assert weights.tensors.keys() == weights.config.layout.compact_shapes.keys()
    find_runtime_file(weights)
    return True


def check_release(data: bytes) -> bool:
    """Check that the words of a release's index are safe in the installer's scripts."""
    with mock.patch.object(release, "_read_file", lambda *_: data):
        origin = try_decode(release.read_origin, "folder")
    if origin is None:
        return False
    for build in origin.index.builds.values():
        assert all(shlex.quote(word) == word for word in (build.wheel, build.python, *build.archive.part_names))
    return True


def check_safetensors(data: bytes) -> bool:
    """Check that all users of the header parser get the same tensors, and that the safetensors library does too."""
    views = try_decode(codec.view_weights, data)
    is_valid = views is not None
    stored = try_decode(_read_checkpoint, data) if is_valid or is_sampled(data) else None
    if (metadata := try_decode(codec.read_metadata, data)) is not None:
        assert codec.read_metadata(codec.write_tensors({}, metadata)) == metadata
    if views is not None:
        assert views.keys() == stored.keys()
        for name, array in views.items():
            was_upcast = array.dtype == np.float32 and array.nbytes == 2 * len(stored[name])
            assert was_upcast or array.tobytes() == stored[name]
    if stored is not None:
        with suppress(safetensors.SafetensorError):  # It is stricter about a JSON key that occurs twice.
            assert stored == {name: bytes(view["data"]) for name, view in safetensors.deserialize(data)}
    return is_valid


def _write_scratch_file(data: bytes) -> Path:
    file, path = _open_scratch_file()
    os.pwrite(file.fileno(), data, 0)
    os.ftruncate(file.fileno(), len(data))
    return path


def _read_checkpoint(data: bytes) -> dict[str, bytes]:
    with closing(open_safetensors(_write_scratch_file(data))) as checkpoint:
        assert checkpoint.size_bytes <= len(data)
        buffers = {name: bytearray(tensor.size_bytes) for name, tensor in checkpoint.tensors.items()}
        for name, buffer in buffers.items():
            checkpoint.tensors[name].read(0, memoryview(buffer))
    return {name: bytes(buffer) for name, buffer in buffers.items()}


@cache
def _open_scratch_file() -> tuple[IO[bytes], Path]:
    file = tempfile.NamedTemporaryFile()  # noqa: SIM115 (All inputs share one file, because creating a file is slow.)
    return file, Path(file.name)


def _make_pyarrow_target(
    magics: bytes | tuple[bytes, ...], make_seeds: Callable[[], list[bytes]], mutate: Callable[[bytes, Random], bytes]
) -> Target:
    return Target(partial(check_pyarrow_file, magics), make_seeds, mutate, may_reserve=True)


TARGETS = {
    "safetensors": Target(check_safetensors, seeds.make_tensor_files, mutate_header),
    "delta": Target(check_delta, seeds.make_deltas, mutate_delta),
    "signs": Target(check_signs, seeds.make_sign_deltas),
    "record": Target(check_record, seeds.make_records, mutate_msgpack),
    "entries": Target(check_entries, seeds.make_entry_lists),
    "decision": Target(check_decision, seeds.make_decisions, mutate_msgpack),
    "roster": Target(check_roster, seeds.make_rosters, mutate_msgpack),
    "manifest": Target(check_manifest, seeds.make_manifests, mutate_msgpack),
    "page": Target(check_page, seeds.make_pages),
    "message": Target(check_message, seeds.make_messages, mutate_msgpack),
    "guest_message": Target(check_guest_message, seeds.make_guest_messages, mutate_msgpack),
    "ticket": Target(check_ticket, seeds.make_tickets, mutate_msgpack),
    "genesis": Target(check_genesis, seeds.make_geneses, mutate_msgpack),
    "dataset": Target(check_dataset, seeds.make_datasets, mutate_msgpack),
    "table": Target(check_table, table_seeds.make_tables, mutate_json),
    "parquet": _make_pyarrow_target(formats.PARQUET_MAGIC, table_seeds.make_parquet_files, mutate_parquet),
    "arrow": _make_pyarrow_target(formats.ARROW_STREAM_MAGIC, table_seeds.make_arrow_files, mutate_arrow),
    "zstd": _make_pyarrow_target(formats.ZSTD_MAGICS, table_seeds.make_zstd_files, mutate_zstd),
    "config": Target(check_config, seeds.make_configs, mutate_msgpack),
    "family_files": Target(check_family_files, seeds.make_family_files, mutate_msgpack),
    "tokenizer": Target(check_tokenizer, seeds.make_tokenizers, mutate_json),
    "chat": Target(check_chat, seeds.make_chats, mutate_json),
    "request": Target(check_request, seeds.make_requests, mutate_request),
    "model": Target(check_model, seeds.make_models, mutate_header),
    "release": Target(check_release, seeds.make_releases),
}
