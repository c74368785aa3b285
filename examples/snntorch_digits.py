"""Train an snnTorch network on scikit-learn's digits, together with other workers.

Install: pip install snntorch scikit-learn
Usage:   python snntorch_digits.py FOLDER_OR_TICKET [--shard 0 2]

The lines that end in "# added" are the only ones that an ordinary training script lacks.
"""

import argparse

import snntorch
import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn

import spikemesh  # added

parser = argparse.ArgumentParser()
parser.add_argument("run", help="a folder to create or resume a run in, or a ticket to join one")
parser.add_argument("--shard", type=int, nargs=2, default=(0, 1), metavar=("I", "N"), help="use part I of N")
parser.add_argument("--steps", type=int, default=600)
args = parser.parse_args()

pixels, labels = load_digits(return_X_y=True)
pixels = torch.tensor(pixels / 16, dtype=torch.float32)
labels = torch.tensor(labels)
held_out = torch.arange(0, len(labels), 5)
train = torch.tensor([i for i in range(len(labels)) if i % 5]).tensor_split(args.shard[1])[args.shard[0]]


class Network(nn.Module):
    """Two layers of leaky integrate-and-fire neurons. The output's mean membrane potential gives the logits."""

    def __init__(self, num_steps: int = 12) -> None:
        super().__init__()
        self.num_steps = num_steps
        self.linear1 = nn.Linear(64, 128)
        self.lif1 = snntorch.Leaky(beta=0.9, learn_beta=True)
        self.linear2 = nn.Linear(128, 10)
        self.lif2 = snntorch.Leaky(beta=0.5, reset_mechanism="none")

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        potential1 = self.lif1.reset_mem()
        potential2 = self.lif2.reset_mem()
        potentials = []
        for _ in range(self.num_steps):
            spikes, potential1 = self.lif1(self.linear1(pixels), potential1)
            _, potential2 = self.lif2(self.linear2(spikes), potential2)
            potentials.append(potential2)
        return torch.stack(potentials).mean(0)


model = Network()
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

with spikemesh.attach(model, optimizer, args.run, sync_every=50) as swarm:  # added
    torch.manual_seed(swarm.data_seed)  # added
    for _ in range(args.steps):
        batch = train[torch.randint(len(train), (32,))]
        loss = F.cross_entropy(model(pixels[batch]), labels[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

with torch.no_grad():
    logits = model(pixels[held_out])
accuracy = (logits.argmax(1) == labels[held_out]).float().mean()
print(f"held-out loss {F.cross_entropy(logits, labels[held_out]):.4f}, accuracy {accuracy:.3f}")
