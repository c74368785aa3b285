"""What the generator does to a release's files, and the tests repeat. Paths are relative to the release's folder."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from blake3 import blake3

import spikemesh
from spikemesh.errors import StoreBusy
from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.ledger.outbox import OUTBOX_KEY, Outbox
from spikemesh.swarm.store import open_store_view
from tests.hang import wait_until
from tests.run.moderated import LOOPBACK, open_stopped_ledger
from tests.support.dataset_server import serve_dataset

ROOT = Path(__file__).parent


def describe_weights(source: Path) -> dict[str, str]:
    """Return the hashes of the model in a node's folder or in a restore point. They are the same on any machine."""
    merged = read_merged_weights(source)
    return {"digest": merged.digest.hex(), "float32": blake3(merged.theta.tobytes()).hexdigest()}


def describe_run(path: Path) -> Any:
    """Return, as plain JSON values, what all nodes of a run must agree on."""
    run = spikemesh.open(path)
    description = {
        "id": run.id,
        "weights": describe_weights(path),
        "budget": run.budget(),
        "curve": run.validation_curve(),
        "members": run.members(),
        "log": run.log(),
        "listing": read_run_dataset(RunFolder(path).read_genesis()).source,
    }
    return json.loads(msgspec.json.encode(description))


def describe_ledger(path: Path) -> dict[str, Any]:
    """Open a folder's store as a starting node does, and return the digests that the node would send to its peers."""
    with open_stopped_ledger(RunFolder(path)) as ledger:
        records = ledger.records
        return {
            "roster": records.roster.digest.hex(),
            "records": records.digest.hex(),
            "model": ledger.replica.digest.hex(),
            "num_tokens": records.num_tokens,
            "num_found": sum(records.is_visible(record.id) for record in records),
        }


def read_outbox(path: Path) -> Outbox:
    with open_store_view(path) as view:
        return Outbox.decode(view.get_value(OUTBOX_KEY), RunFolder(path).read_run_id())


def score_in_torch(model: spikemesh.SpikingLM, line: str) -> float:
    """Return the loss of a text in nats."""
    tokens = torch.from_numpy(np.append(END_OF_TEXT, model.config.tokenizer.encode(line)).astype(np.int64))
    with torch.no_grad():
        logits, _ = model(tokens[None, :-1])
    return torch.nn.functional.cross_entropy(logits[0], tokens[1:], reduction="sum").item()


@contextlib.contextmanager
def serve_hub() -> Iterator[None]:
    """Serve `text.txt` as a dataset of the Hub. A listing of such a dataset holds no address, so any port will do."""
    with serve_dataset({"train.txt": Path("text.txt").read_bytes()}) as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ENDPOINT", server.url)
        yield


def train_guest(**options: Any) -> None:
    """Start the node in the folder `guest`, and stop it once it has signed another update."""
    old = read_outbox(Path("guest")).newest

    def has_signed() -> bool:
        with contextlib.suppress(StoreBusy):  # The node has written to its database during the read.
            return read_outbox(Path("guest")).newest != old
        return False

    with spikemesh.join("guest", train=True, **options) as guest:
        wait_until(has_signed, guest.statistics)


def train_attached(folder: Path) -> None:
    """Train a model that has buffers and a frozen parameter, in a new run or in the one that `folder` holds."""
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    model[0].bias = torch.nn.Parameter(torch.arange(8.0), requires_grad=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with spikemesh.attach(model, optimizer, folder, sync_every=3, options={"bind": LOOPBACK["bind"]}):
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.randn(16, 4)).square().mean().backward()
            optimizer.step()
