"""A process that adds records until it is killed, and prints the number of each record that it completes."""

from __future__ import annotations

import sys
from pathlib import Path

from spikemesh.swarm.store import Store
from tests.swarm.store.samples import make_bytes, make_record

SEAL_EVERY = 3


def make_blob(number: int) -> bytes:
    return make_bytes(number, 40_000)


def make_manifest(num_sealed: int) -> bytes:
    """Return a value that starts with `num_sealed`. It is large, so that kills often hit a transaction."""
    return num_sealed.to_bytes(4, "little") + make_bytes(num_sealed, 800_000)


def count_sealed(store: Store) -> int:
    return int.from_bytes((store.get_value("manifest") or b"")[:4], "little")


def main(folder: Path) -> None:
    with Store.open(folder) as store:
        number = count_sealed(store) + len(store.records())
        sys.stdout.write("0\n")
        sys.stdout.flush()
        while True:
            number += 1
            store.blobs.put(make_blob(number))
            store.add_records([make_record(number)])
            if number % SEAL_EVERY == 0:
                store.replace_records([make_record(number)], {"manifest": make_manifest(number - 1)})
            sys.stdout.write(f"{number}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
