"""The least for inputs that are named by content: `floor.py OUT INPUT...` reads and hashes all, and writes one."""

import os
import sys
import threading

from blake3 import blake3

PIECE_BYTES = 1 << 20


def main(out: str, *inputs: str) -> None:
    sources, target = [os.open(path, os.O_RDONLY) for path in inputs], os.open(out, os.O_CREAT | os.O_WRONLY, 0o644)
    size = os.fstat(sources[0]).st_size
    os.posix_fallocate(target, 0, size)
    starts, turn = iter(range(0, size, PIECE_BYTES)), threading.Lock()

    def work() -> None:
        piece = bytearray(PIECE_BYTES)
        for start in starts:
            for source in sources:
                os.preadv(source, [piece], start)
                blake3(piece).digest()
            with turn:
                os.pwrite(target, piece, start)

    for _ in range(2 * len(os.sched_getaffinity(0))):
        threading.Thread(target=work).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
