from .block_sparse import BlockSparseLinear, Shuffle
from .functional import lif, lif_step
from .modules import LIF
from .plasticity import StdpWindow

__all__ = ["LIF", "BlockSparseLinear", "Shuffle", "StdpWindow", "lif", "lif_step"]
