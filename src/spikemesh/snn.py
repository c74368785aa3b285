"""PyTorch layers for spiking neural networks: leaky integrate-and-fire neurons and block-sparse linear layers."""

from spikemesh.models.spiking.layers import LIF, BlockSparseLinear, Shuffle, StdpWindow, lif, lif_step

__all__ = ["LIF", "BlockSparseLinear", "Shuffle", "StdpWindow", "lif", "lif_step"]
