"""Train a convolutional SpikingJelly network with BatchNorm on scikit-learn's digits, together with other workers.

Install: pip install scikit-learn loguru matplotlib tqdm && pip install --no-deps spikingjelly
Usage:   python spikingjelly_digits.py FOLDER_OR_TICKET [--shard 0 2]

The lines that end in "# added" are the only ones that an ordinary training script lacks. Each worker keeps its own
BatchNorm statistics.
"""

import argparse

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from spikingjelly.activation_based import functional, layer, neuron, surrogate
from torch import nn

import spikemesh  # added

parser = argparse.ArgumentParser()
parser.add_argument("run", help="a folder to create or resume a run in, or a ticket to join one")
parser.add_argument("--shard", type=int, nargs=2, default=(0, 1), metavar=("I", "N"), help="use part I of N")
parser.add_argument("--steps", type=int, default=600)
args = parser.parse_args()

pixels, labels = load_digits(return_X_y=True)
images = torch.tensor(pixels / 16, dtype=torch.float32).view(-1, 1, 8, 8)
labels = torch.tensor(labels)
held_out = torch.arange(0, len(labels), 5)
train = torch.tensor([i for i in range(len(labels)) if i % 5]).tensor_split(args.shard[1])[args.shard[0]]

model = nn.Sequential(
    layer.Conv2d(1, 16, 3, padding=1, bias=False),
    layer.BatchNorm2d(16),
    neuron.LIFNode(surrogate_function=surrogate.ATan()),
    layer.Conv2d(16, 32, 3, stride=2, padding=1, bias=False),
    layer.BatchNorm2d(32),
    neuron.LIFNode(surrogate_function=surrogate.ATan()),
    layer.Flatten(),
    layer.Linear(32 * 4 * 4, 10),
)
functional.set_step_mode(model, "m")
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def classify(images: torch.Tensor, num_steps: int = 4) -> torch.Tensor:
    functional.reset_net(model)
    return model(images.expand(num_steps, *images.shape)).mean(0)


with spikemesh.attach(model, optimizer, args.run, sync_every=50) as swarm:  # added
    torch.manual_seed(swarm.data_seed)  # added
    for _ in range(args.steps):
        batch = train[torch.randint(len(train), (32,))]
        loss = F.cross_entropy(classify(images[batch]), labels[batch])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()

model.eval()
with torch.no_grad():
    logits = classify(images[held_out])
accuracy = (logits.argmax(1) == labels[held_out]).float().mean()
print(f"held-out loss {F.cross_entropy(logits, labels[held_out]):.4f}, accuracy {accuracy:.3f}")
