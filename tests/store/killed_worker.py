"""A process that adds records until it is killed, and prints the number of each record that it completes."""

from __future__ import annotations

import sys
from pathlib import Path

from spikemesh.store import SavedAccumulator, Store
from tests.store.samples import make_accumulator, make_chunk, make_row

SAVE_EVERY = 3


def make_blob(number: int) -> bytes:
    return make_chunk(number, 0, 40_000)


def make_accumulator_after(number: int) -> SavedAccumulator | None:
    """Return the accumulator after `number` records. It is large, so that kills often hit a transaction."""
    if number == 0:
        return None
    return make_accumulator({i: make_chunk(i, number, 200_000) for i in range(4)}, map(make_row, range(1, number + 1)))


def save(store: Store, number: int) -> None:
    if number % SAVE_EVERY == 0 and (new := make_accumulator_after(number)):
        store.save_accumulator(dict(enumerate(new.chunks)), new.contribution_ids, new.digest)


def main(folder: Path) -> None:
    with Store.open(folder) as store:
        number = len(list(store.records()))
        save(store, number)  # The previous process may have been killed just before this save.
        sys.stdout.write("0\n")
        sys.stdout.flush()
        while True:
            number += 1
            store.set_value("seq", str(number).encode())
            store.blobs.put(make_blob(number))
            store.add_records([make_row(number)])
            save(store, number)
            sys.stdout.write(f"{number}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
