"""Binary encodings of the data that nodes exchange and store, and the 4-bit quantizer.

The package encodes deltas, the signed records that publish them, decisions, manifests, network messages, tensor files,
and tickets.

Input is untrusted. Each format has one decoder, which validates everything before it returns a value. The formats are
specified in docs/design/wire-format.md.
"""

# Other packages import the following names from here.
# ruff: noqa: F401
# mypy: implicit-reexport

from spikemesh.kernels.delta.delta import sum_squares
from spikemesh.swarm.codec.buffers import decode_buffers, max_buffer_bytes
from spikemesh.swarm.codec.compression import MAX_SENT_VALUE, compress
from spikemesh.swarm.codec.decisions import decode_decision, sign_decision
from spikemesh.swarm.codec.delta import (
    PackedDelta,
    QuantizedDelta,
    encode_delta,
    encode_tiles,
    max_delta_bytes,
    open_delta,
    read_delta,
)
from spikemesh.swarm.codec.manifests import decode_manifest, decode_stored_manifest, sign_manifest
from spikemesh.swarm.codec.messages import (
    MAX_PART_BYTES,
    PART_BYTES,
    BlobPart,
    DecisionsReply,
    ExtensionReply,
    ExtensionRequest,
    GenesisReply,
    GetBlob,
    GetDecisions,
    GetGenesis,
    GetPartHashes,
    Hello,
    Message,
    PartHashes,
    PeerInfo,
    Refusal,
    Welcome,
    decode_message,
    encode_message,
)
from spikemesh.swarm.codec.preview import WeightsWithDelta
from spikemesh.swarm.codec.quantizer import DENSE, TOP_K, Codebook, TiledTopK, dequantize, quantize
from spikemesh.swarm.codec.records import (
    MAX_RECORD_BYTES,
    compute_run_id,
    decode_downloaded_genesis,
    decode_genesis,
    decode_record,
    decode_stored_record,
    encode_genesis,
    is_valid_proof,
    sign_proof,
    sign_record,
)
from spikemesh.swarm.codec.tensors import (
    LazyTensor,
    StoredVector,
    TensorFileLayout,
    Tensors,
    check_tensors,
    iter_tensor_file_parts,
    open_vectors,
    read_metadata,
    view_weights,
    write_tensors,
)
from spikemesh.swarm.codec.ticket import Ticket, decode_ticket, encode_ticket, is_portable_url
from spikemesh.swarm.crdt import WEIGHT_ONE
