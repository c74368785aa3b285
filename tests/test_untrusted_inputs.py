"""docs/design/untrusted-inputs.md lists every field of a ticket and of a run, and each field has a bound.

The fields come from the types, so a new one is tested without a change here. It fails until the page lists it.
"""

from __future__ import annotations

import dataclasses
import re
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.errors import InvalidData, SpikemeshError
from spikemesh.lm.data.listing import DataFile, Excluded, Folder, Hub, Listing, Web
from spikemesh.lm.dataset import ReplacedDataset, RunDataset, decode_run_dataset, read_run_dataset
from spikemesh.lm.tokenizer.files import TokenizerSettings, read_settings
from spikemesh.lm.train.config import TrainConfig
from spikemesh.models.spiking.model import ModelConfig
from spikemesh.models.transformers.family import TransformersConfig
from spikemesh.models.transformers.files import FILE_NAMES, Provenance
from spikemesh.swarm.codec import PeerInfo, Ticket, decode_genesis, decode_ticket
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.codec.decisions import find_settings_problems
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.guest_list import AdmissionRules, Door, Voucher
from spikemesh.swarm.crdt.records import Ancestry, CreditedWorker, LocalTensor
from spikemesh.utils.coordinates import BufferSpec
from testbed.simulator.fixtures import GENESIS
from testbed.tickets import encode_unchecked
from tests.test_docs_examples import ROOT

PAGE = ROOT / "docs/design/untrusted-inputs.md"
ROW = re.compile(r"^\| `([\w.]+)` \|([^|]*)\|[^|]+\|([^|]+)\|$", re.MULTILINE)
"""A type or a file, some of its fields, what they can cause, and what limits that."""
UNBOUNDED = "Any value"
"""Begins the last column for fields that need no bound of their own."""

WEB_FILES = Listing(origin=Web(), column="text", train=(DataFile("https://example.org/a.txt", 1, '"a"'),))
HUB_FILES = Listing(origin=Hub("a/b", 40 * "0"), column="text", train=(DataFile("a.txt", 1),))
FULL_GENESIS = msgspec.structs.replace(
    GENESIS,
    is_public=True,
    budget_tokens=2,
    round_tokens=1,
    round_s=1.0,
    min_round_s=1.0,
    max_audited_tokens=1,
    admission=AdmissionRules(apply_at="a", vouchers=(Voucher(bytes(9)),)),
    reference_losses=(1.0,),
    buffers=(BufferSpec("buffer", "float32", (1,)),),
    local_tensors=(LocalTensor("local", "frozen"),),
    ancestry=Ancestry(
        workers=(CreditedWorker(name="", key=16 * "0", is_guest=True, num_updates=1, num_tokens=1),), datasets=("a",)
    ),
)


def compress(value: object) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(value), level=1)


def read_json(value: Any) -> object:
    return read_settings({"file": msgspec.json.encode(value)}, "file", type(value))


def read_decision(settings: Settings) -> None:
    decoded = parse(msgspec.msgpack.Decoder(Settings), encode(settings), "settings")
    for problem in find_settings_problems(decoded):
        raise InvalidData(problem)


def read_config(config: Any) -> object:
    return type(config).from_run(config.to_dict())


READERS: list[tuple[Any, Callable[[Any], object]]] = [
    (
        Ticket(
            bytes(32),
            (PeerInfo(id=bytes(32), addresses=("1.2.3.4:5",), relay_url="https://a"),),
            ("s3://a",),
            bytes(32),
        ),
        lambda ticket: decode_ticket(encode_unchecked(ticket)),
    ),
    (FULL_GENESIS, lambda genesis: decode_genesis(encode(genesis))),
    (
        Settings(
            budget_tokens=2,
            learning_rate=1.0,
            round_s=1.0,
            round_tokens=1,
            dataset=b"a",
            door=Door(is_open=True, max_guests=1, until_s=1),
            apply_at="a",
            unlimited_guests=(bytes(32),),
        ),
        read_decision,
    ),
    (
        RunDataset(source=HUB_FILES, validation=(b"a",), excluded=(Excluded(b"a", 0, 1),)),
        lambda dataset: decode_run_dataset(compress(dataset)),
    ),
    (
        ReplacedDataset(source=WEB_FILES, num_text_bytes=1),
        lambda dataset: read_run_dataset(GENESIS, Settings(dataset=compress(dataset))),
    ),
    *((config, read_config) for config in (TrainConfig(), OuterConfig(), ModelConfig(), TransformersConfig())),
    (TokenizerSettings(*7 * "a"), read_json),
    (Provenance("a", "a", ("a",)), read_json),
]
"""A valid example of each input, and the function with which a node reads it."""


def list_fields() -> set[str]:
    """Return `Type.field` for everything that the inputs' types can hold, however deeply nested."""
    names = set()
    pending: list[Any] = [inspect.type_info(type(example)) for example, _ in READERS]
    while pending:
        info = pending.pop()
        for field in getattr(info, "fields", ()):
            names.add(f"{info.cls.__name__}.{field.name}")
            pending.append(field.type)
        pending += [*getattr(info, "types", ()), *getattr(info, "item_types", ())]
        pending += [getattr(info, name) for name in ("type", "item_type", "value_type") if hasattr(info, name)]
    return names


def read_limits() -> dict[str, str]:
    """Return the last column of the page's tables, by `Type.field` or by the name of a file."""
    limits = {}
    for owner, fields, limit in ROW.findall(PAGE.read_text()):
        for name in [f"{owner}.{field}" for field in re.findall(r"`(\w+)`", fields)] or [owner]:
            limits[name] = limit.strip()
    return limits


def make_extreme(value: object) -> object:
    """Return a value of the same type that no honest run needs. It is too small to exceed a whole genesis."""
    match value:
        case bool():
            return "neither"
        case int():
            return 1 << 62
        case float():
            return 1e300
        case str():
            return "/" * 1_000_000
        case bytes():
            return bytes(3_800_000)
        case dict():
            return {str(number): 0 for number in range(1000)}
        case tuple():
            return (value or (0,))[:1] * 70_000
    return "neither"


def iter_extremes(value: Any) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Yield the name of each field inside `value`, and a function that returns a copy in which it is extreme."""
    if isinstance(value, tuple) and value:
        for name, make in iter_extremes(value[0]):
            yield name, lambda make=make: (make(), *value[1:])
    is_struct = isinstance(value, msgspec.Struct)
    if not is_struct and not dataclasses.is_dataclass(value):
        return

    def replace(field: str, new: object) -> Any:
        if not is_struct:
            return dataclasses.replace(value, **{field: new})
        copy = value.__copy__()
        msgspec.structs.force_setattr(copy, field, new)  # A config's constructor would refuse it before its reader.
        return copy

    for field in value.__struct_fields__ if is_struct else value.__dataclass_fields__:
        old = getattr(value, field)
        yield f"{type(value).__name__}.{field}", lambda field=field, old=old: replace(field, make_extreme(old))
        for name, make in iter_extremes(old):
            yield name, lambda field=field, make=make: replace(field, make())


EXTREMES = {name: (make, read) for example, read in READERS for name, make in iter_extremes(example)}
EXTREMES["Folder.path"] = (
    lambda: RunDataset(source=msgspec.structs.replace(HUB_FILES, origin=Folder("/"))),
    EXTREMES["RunDataset.source"][1],
)


def test_page_lists_exactly_the_fields_that_exist() -> None:
    assert read_limits().keys() == list_fields() | set(FILE_NAMES)


def test_examples_are_valid_and_have_all_fields() -> None:
    for example, read in READERS:
        read(example)
    assert EXTREMES.keys() == list_fields()


@pytest.mark.parametrize("name", EXTREMES)
def test_extreme_value_is_refused_unless_the_page_allows_it(name: str) -> None:
    make, read = EXTREMES[name]
    if read_limits()[name].startswith(UNBOUNDED):
        read(make())
    else:
        with pytest.raises(SpikemeshError):
            read(make())
