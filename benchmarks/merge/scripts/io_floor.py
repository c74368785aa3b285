"""Read and hash all inputs and write one output, which is a lower bound for a merge that hashes its inputs.

python io_floor.py OUT INPUT...
"""

import os
import sys
import threading

from blake3 import blake3

CHUNK_BYTES = 1 << 20


def main(out: str, *inputs: str) -> None:
    sources = [os.open(path, os.O_RDONLY) for path in inputs]
    target = os.open(out, os.O_CREAT | os.O_WRONLY, 0o644)
    size = os.fstat(sources[0]).st_size
    os.posix_fallocate(target, 0, size)
    starts = iter(range(0, size, CHUNK_BYTES))
    write_lock = threading.Lock()

    def work() -> None:
        chunk = bytearray(CHUNK_BYTES)
        for start in starts:
            for source in sources:
                os.preadv(source, [chunk], start)
                blake3(chunk).digest()
            with write_lock:
                os.pwrite(target, chunk, start)

    for _ in range(2 * len(os.sched_getaffinity(0))):
        threading.Thread(target=work).start()


if __name__ == "__main__":
    main(*sys.argv[1:])
