"""Train a small byte-level transformer on Python's built-in help texts, together with other workers.

Usage: python transformer.py FOLDER_OR_TICKET [--shard 0 2]

The lines that end in "# added" are the only ones that an ordinary training script lacks.
"""

import argparse
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from torch import nn

import spikemesh  # added

parser = argparse.ArgumentParser()
parser.add_argument("run", help="a folder to create or resume a run in, or a ticket to join one")
parser.add_argument("--shard", type=int, nargs=2, default=(0, 1), metavar=("I", "N"), help="use part I of N")
parser.add_argument("--steps", type=int, default=1000)
args = parser.parse_args()

SEQ_LEN = 64
D_MODEL = 64
paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # Some topics repeat others.
text = torch.tensor([*"\n\n".join(paragraphs).encode()])
sequences = text.unfold(0, SEQ_LEN + 1, SEQ_LEN)
held_out = sequences[::20]
train = sequences[torch.arange(len(sequences)) % 20 != 0].tensor_split(args.shard[1])[args.shard[0]]


class Transformer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(256, D_MODEL)
        self.positions = nn.Parameter(torch.zeros(SEQ_LEN, D_MODEL))
        block = nn.TransformerEncoderLayer(D_MODEL, 4, 4 * D_MODEL, dropout=0.0, batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(block, 2, nn.LayerNorm(D_MODEL), enable_nested_tensor=False)
        self.head = nn.Linear(D_MODEL, 256)
        self.head.weight = nn.init.normal_(self.embedding.weight, std=0.05)  # Tied weights are sent once.

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        """Return the next-byte loss on `sequences` [batch, SEQ_LEN + 1]."""
        mask = nn.Transformer.generate_square_subsequent_mask(SEQ_LEN)
        hidden = self.blocks(self.embedding(sequences[:, :-1]) + self.positions, mask, is_causal=True)
        return F.cross_entropy(self.head(hidden).transpose(1, 2), sequences[:, 1:])


model = Transformer()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps, eta_min=5e-4)

with spikemesh.attach(model, optimizer, args.run, sync_every=50) as swarm:  # added
    torch.manual_seed(swarm.data_seed)  # added
    for _ in range(args.steps):
        loss = model(train[torch.randint(len(train), (16,))])
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()

with torch.no_grad():
    print(f"held-out loss {model(held_out):.4f}")
