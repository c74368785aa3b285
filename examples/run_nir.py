"""Run the spiking layers of an exported model in SpikingJelly or snnTorch, and compare the spikes with spikemesh's.

Install: pip install nirtorch snntorch
     or: pip install nirtorch loguru matplotlib tqdm && pip install --no-deps spikingjelly
Export:  spikemesh export RUN -o model.safetensors && spikemesh export RUN -o core.nir --format nir-core
Usage:   python run_nir.py model.safetensors core.nir [--simulator snntorch] [--text TEXT]

The graph has no embedding and no delays, so this script computes the input currents and feeds delayed spikes back in.

Shapes: L bytes, N neurons of all populations, D model width.
"""

import argparse

import nir
import torch

import spikemesh


def load_spikingjelly(path):
    from spikingjelly.activation_based.nir_exchange import import_from_nir

    return import_from_nir(path, dt=1e-4)


def load_snntorch(path):
    import snntorch
    from snntorch.import_nir import import_from_nir

    net = import_from_nir(nir.read(path))
    for module in net.modules():
        if isinstance(module, snntorch.Leaky):
            module.reset_delay = True  # The importer's setting miscomputes neurons whose threshold is negative.
    return net


LOADERS = {"spikingjelly": load_spikingjelly, "snntorch": load_snntorch}


@torch.no_grad()
def run_graph(net, model, tokens):
    """Feed `tokens` [L] to an imported graph, one per time step, and return the spikes [L, N]."""
    populations = model.config.graph.populations.values()
    currents, _ = model.embed(tokens[:, None], model.initial_state(1).last_tokens)  # [L, 1, D]
    spikes, state = torch.zeros(len(tokens), sum(population.size for population in populations)), None
    histories = spikes.split([population.size for population in populations], dim=1)  # Views of `spikes`.
    for t, current in enumerate(currents):
        inputs = [current]
        for population, history in zip(populations, histories, strict=True):
            if population.num_axon_delays > 1:
                # Row t is still zero, which is the right input for a delay of 0 or one that reaches before the text.
                delays = torch.as_tensor(population.delays()).long()
                inputs.append(history.gather(0, torch.where(delays <= t, t - delays, t)[None]))
        output, state = net(torch.cat(inputs, dim=1), state)
        spikes[t] = output[0]
    return spikes


@torch.no_grad()
def run_model(model, tokens):
    """Return the spikes [L, N] that spikemesh computes for `tokens` [L]."""
    spikes = []
    hooks = [
        model.get_submodule(name).register_forward_hook(lambda _module, _inputs, out: spikes.append(out[0][:, 0]))
        for name in model.config.graph.populations
    ]
    model(tokens[None])
    for hook in hooks:
        hook.remove()
    return torch.cat(spikes, dim=1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("graph")
    parser.add_argument("--simulator", choices=LOADERS, default="spikingjelly")
    parser.add_argument("--text", default="def area(width, height):\n    return width * height\n")
    args = parser.parse_args()

    model, tokens = spikemesh.SpikingLM.from_pretrained(args.model), torch.tensor([*args.text.encode()])
    spikes = run_graph(LOADERS[args.simulator](args.graph), model, tokens)
    num_different = (spikes != run_model(model, tokens)).sum()
    print(f"{args.simulator}: {spikes.sum():.0f} spikes, {num_different} differences from spikemesh")
