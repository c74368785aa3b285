"""Malicious and malformed PyTorch files: handmade ZIP archives, modified pickles and pickles that run code."""

from __future__ import annotations

import io
import os
import pickle
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path

import torch


class Command:
    """Runs a shell command when unpickled."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[Callable[[str], int], tuple[str]]:
        return os.system, (f"echo > {self.marker}",)


class Code:
    """Evaluates Python code when unpickled."""

    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return eval, (f"open({str(self.marker)!r}, 'w')",)


def save_to_bytes(value: object, **options: object) -> bytes:
    """Return the bytes that `torch.save` writes for `value`."""
    file = io.BytesIO()
    torch.save(value, file, **options)  # type: ignore[arg-type]
    return file.getvalue()


def read_records(data: bytes) -> dict[str, bytes]:
    with zipfile.ZipFile(io.BytesIO(data)) as container:
        return {name: container.read(name) for name in container.namelist()}


def pack_zip(parts: dict[str, bytes], compression: int = zipfile.ZIP_STORED) -> bytes:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", compression) as container:
        for name, part in parts.items():
            container.writestr(name, part)
    return file.getvalue()


VALID = save_to_bytes({"w": torch.arange(6.0).reshape(2, 3)})


def with_pickle(change: Callable[[bytes], bytes]) -> bytes:
    """Return the valid file with `change` applied to its pickle."""
    parts = read_records(VALID)
    name = next(name for name in parts if name.endswith("data.pkl"))
    after = change(parts[name])
    assert after != parts[name]
    return pack_zip(parts | {name: after})


def replace_in_pickle(old: bytes, new: bytes) -> bytes:
    return with_pickle(lambda text: text.replace(old, new))


def iter_code_payloads(marker: Path) -> Iterator[tuple[str, bytes]]:
    """Yield (description, file) pairs that would create `marker` if they were unpickled without restrictions."""
    for kind in (Command, Code):
        value = {"w": torch.ones(2), "x": kind(marker)}
        yield f"{kind.__name__} in a PyTorch file", save_to_bytes(value)
        yield f"{kind.__name__} in a legacy PyTorch file", save_to_bytes(value, _use_new_zipfile_serialization=False)
        for protocol in range(2, 6):
            yield f"{kind.__name__} in a pickle of protocol {protocol}", pickle.dumps(kind(marker), protocol)
            yield (
                f"{kind.__name__}, protocol {protocol}, for data.pkl",
                with_pickle(
                    lambda _, kind=kind, protocol=protocol: pickle.dumps(kind(marker), protocol)  # type: ignore[misc]
                ),
            )
        for protocol in (0, 1):
            yield f"{kind.__name__} in a pickle of protocol {protocol}", pickle.dumps(kind(marker), protocol)
    script = io.BytesIO()
    torch.jit.save(torch.jit.script(torch.nn.Linear(1, 1)), script)
    yield "a TorchScript program", script.getvalue()
    yield (
        "constants that run",
        pack_zip(read_records(VALID) | {"archive/constants.pkl": pickle.dumps(Command(marker), 2)}),
    )


def iter_attacks() -> Iterator[tuple[str, bytes]]:
    """Yield (description, file) pairs that must all be rejected."""
    yield "an empty ZIP file", pack_zip({})
    yield "a ZIP file with other contents", pack_zip({"w.npy": b"\x93NUMPY"})
    yield (
        "no pickle",
        pack_zip({name: part for name, part in read_records(VALID).items() if not name.endswith("data.pkl")}),
    )
    yield "no data", pack_zip({name: part for name, part in read_records(VALID).items() if "/data/" not in name})
    yield (
        "truncated data",
        pack_zip({name: part[:-1] if "/data/" in name else part for name, part in read_records(VALID).items()}),
    )
    yield "an empty pickle", with_pickle(lambda _: b"")
    yield "a pickle without STOP", with_pickle(lambda text: text[:-1])
    yield "a pickle with only STOP", with_pickle(lambda _: b".")
    yield "compressed", pack_zip(read_records(VALID), zipfile.ZIP_DEFLATED)
    yield (
        "a ZIP bomb in the pickle",
        pack_zip(read_records(VALID) | {"archive/data.pkl": bytes(50_000_000)}, zipfile.ZIP_DEFLATED),
    )
    yield (
        "a ZIP bomb in the data",
        pack_zip(read_records(VALID) | {"archive/data/0": bytes(50_000_000)}, zipfile.ZIP_BZIP2),
    )
    # The tensor has 6 elements, shape [2, 3] and strides (3, 1). Pickle's integer opcodes K, M and J take 1, 2 and 4
    # bytes, and \x8a takes any number.
    yield "a larger shape", replace_in_pickle(b"K\x02K\x03\x86", b"K\x03K\x03\x86")
    yield "a huge shape", replace_in_pickle(b"K\x02K\x03\x86", b"J\xff\xff\xff\x7fJ\xff\xff\xff\x7f\x86")
    yield "a shape beyond int64", replace_in_pickle(b"K\x02K\x03\x86", b"\x8a\x09" + b"\xff" * 8 + b"\x7fK\x03\x86")
    yield "a negative shape", replace_in_pickle(b"K\x02K\x03\x86", b"J\xff\xff\xff\xffK\x03\x86")
    yield "a larger stride", replace_in_pickle(b"K\x03K\x01\x86", b"K\x04K\x01\x86")
    yield "a negative stride", replace_in_pickle(b"K\x03K\x01\x86", b"J\xff\xff\xff\xffK\x01\x86")
    yield "8 TB out of one element", make_zero_stride_file()
    yield "more elements than the record has", replace_in_pickle(b"K\x06", b"M\xff\xff")
    yield "a missing record", replace_in_pickle(b"X\x01\x00\x00\x000", b"X\x01\x00\x00\x001")
    yield "a record outside the archive", replace_in_pickle(b"X\x01\x00\x00\x000", b"X\x0b\x00\x00\x00../../../0a")
    yield "a forbidden function", replace_in_pickle(b"ctorch._utils\n_rebuild_tensor_v2", b"cos\nsystem")
    yield "nested deeply", with_pickle(lambda _: b"\x80\x02" + b"]" * 2000 + b"a" * 1999 + b".")
    yield "nested in itself", with_pickle(lambda _: b"\x80\x02]q\x00h\x00a.")
    yield (
        "a name that is not UTF-8",
        with_pickle(lambda text: text.replace(b"X\x01\x00\x00\x00w", b"X\x03\x00\x00\x00\xed\xa0\x80")),
    )
    yield "a name that safetensors reserves", save_to_bytes({"__metadata__": torch.ones(1)})
    yield "duplicate tensor names", save_to_bytes({"a": {"b": torch.ones(1)}, "a.b": torch.ones(1)})
    yield "a whole module", save_to_bytes(torch.nn.Linear(1, 1))


def make_zero_stride_file() -> bytes:
    """Return a file whose zero strides expand one element into an 8 TB tensor."""
    return with_pickle(
        lambda text: text.replace(b"K\x02K\x03\x86", b"J\xff\xff\xff\x7fM\xff\x03\x86").replace(
            b"K\x03K\x01\x86", b"K\x00K\x00\x86"
        )
    )
