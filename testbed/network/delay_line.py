"""A delay line: a TUN device that returns each packet after a configurable delay, at the speed of its hosts' links.

Run it in the router's namespace with the device name as its argument. It prints "ready", then reads commands from
stdin, one per line, and echoes each once it applies. A packet keeps the settings that applied when it arrived.

    SECONDS              sets the delay
    ADDRESS DOWN UP      sets the speeds of a host's link, in Mbit/s
"""

from __future__ import annotations

import fcntl
import heapq
import itertools
import os
import select
import socket
import struct
import sys
import time
from dataclasses import dataclass

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
MAX_PACKETS = 20_000
"""The queue limit. Further packets are dropped, as in a router's buffer."""

MAX_BACKLOG_S = 0.2
"""A link drops a packet that would wait longer than this, as a modem with a full buffer does."""

SOURCE = slice(12, 16)
DESTINATION = slice(16, 20)
"""Where the addresses are in an IPv4 header."""


@dataclass
class Direction:
    """The download or the upload of a host's link."""

    mbit: float
    busy_until_s: float = 0.0

    def transmit(self, num_bytes: int, start_s: float) -> float | None:
        """Return when a packet that arrives at `start_s` has passed, or None if it is dropped."""
        if self.busy_until_s > start_s + MAX_BACKLOG_S:
            return None
        self.busy_until_s = max(self.busy_until_s, start_s) + 8 * num_bytes / (self.mbit * 1e6)
        return self.busy_until_s


def main(name: str) -> None:
    line = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(line, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN | IFF_NO_PI))
    uploads: dict[bytes, Direction] = {}
    downloads: dict[bytes, Direction] = {}
    # A heap of the time at which a packet takes its next step, its number, its data, and whether that is the last step.
    waiting: list[tuple[float, int, bytes, bool]] = []
    numbers = itertools.count()
    delay_s = 0.0
    control = b""
    print("ready", flush=True)  # noqa: T201
    while True:
        pause_s = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        ready, _, _ = select.select([line, 0], [], [], pause_s)
        if 0 in ready:
            data = os.read(0, 4096)
            if not data:
                return
            *complete, control = (control + data).split(b"\n")
            for command in map(bytes.decode, complete):
                match command.split():
                    case [seconds]:
                        delay_s = float(seconds)
                    case [address, download_mbit, upload_mbit]:
                        downloads[socket.inet_aton(address)] = Direction(float(download_mbit))
                        uploads[socket.inet_aton(address)] = Direction(float(upload_mbit))
                print(command, flush=True)  # noqa: T201

        now_s = time.monotonic()
        if line in ready and len(waiting) < MAX_PACKETS:
            packet = os.read(line, 65_536)
            upload = uploads.get(packet[SOURCE])
            sent_s = now_s if upload is None else upload.transmit(len(packet), now_s)
            if sent_s is not None:
                heapq.heappush(waiting, (sent_s + delay_s, next(numbers), packet, False))
        while waiting and waiting[0][0] <= now_s:
            time_s, number, packet, has_passed_download = heapq.heappop(waiting)
            download = downloads.get(packet[DESTINATION])
            if download is None or has_passed_download:
                os.write(line, packet)
            elif (received_s := download.transmit(len(packet), time_s)) is not None:
                heapq.heappush(waiting, (received_s, number, packet, True))


if __name__ == "__main__":
    main(sys.argv[1])
