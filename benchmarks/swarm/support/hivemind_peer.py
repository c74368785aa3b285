"""Run one hivemind peer that averages a tensor, as in hivemind's own averaging benchmark.

This script runs in hivemind's environment, and answers JSON requests on stdin:

    python hivemind_peer.py NUM_VALUES SEED GROUP_SIZE [ADDRESS ...]
"""

from __future__ import annotations

import json
import sys

import hivemind
import torch
from hivemind.averaging import DecentralizedAverager


def main(num_values: int, seed: int, group_size: int, addresses: list[str]) -> None:
    torch.set_num_threads(1)
    dht = hivemind.DHT(initial_peers=addresses, host_maddrs=["/ip4/127.0.0.1/tcp/0"], start=True)
    averager = DecentralizedAverager(
        [torch.zeros(num_values)],
        dht,
        prefix="values",
        target_group_size=group_size,
        # hivemind waits for a dead peer until these timeouts expire, so they decide the result. The second is just
        # above an undisturbed round on the measured machine. Raise it on a slower one.
        next_chunk_timeout=5.0,
        allreduce_timeout=7.0,
        start=True,
    )
    reply({"addresses": [str(address) for address in dht.get_visible_maddrs()]})
    for line in sys.stdin:
        request = json.loads(line)
        if request["action"] == "change":
            generator = torch.Generator().manual_seed(1000 * seed + request["round_index"])
            with averager.get_tensors() as (values,):
                values.add_(torch.randn(num_values, generator=generator) * 1e-3)
            reply({})
        elif request["action"] == "step":
            averager.step(timeout=request["timeout_s"])
            with averager.get_tensors() as (values,):
                reply({"sample": values[:: max(1, num_values // 64)].tolist()})


def reply(fields: dict[str, object]) -> None:
    print(json.dumps(fields), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
