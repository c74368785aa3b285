"""Binary encodings of the data that nodes exchange and store, and the 4-bit quantizer.

The package encodes weight updates (deltas), the signed records that publish those updates, the admin's manifests,
network messages, tensor files, and tickets (the strings that invite a node to a run).

Input is untrusted. Each format has one decoder, which validates everything before it returns a value. The formats are
specified in docs/design/wire-format.md.
"""

from spikemesh.codec.delta import PackedDelta, QuantizedDelta, decode_delta, encode_delta, max_delta_bytes, read_delta
from spikemesh.codec.manifests import decode_manifest, decode_page, decode_stored_head, sign_manifest
from spikemesh.codec.messages import (
    MAX_PART_BYTES,
    PART_BYTES,
    BlobPart,
    GenesisReply,
    GetBlob,
    GetGenesis,
    GetPartHashes,
    Hello,
    Message,
    PartHashes,
    PeerInfo,
    Refusal,
    Submission,
    Verdict,
    Welcome,
    decode_message,
    encode_message,
)
from spikemesh.codec.quantizer import DENSE, TOP_K, Codebook, dequantize, quantize, select_top_k
from spikemesh.codec.records import (
    MAX_RECORD_BYTES,
    compute_run_id,
    decode_genesis,
    decode_record,
    decode_stored_record,
    encode_genesis,
    is_valid_proof,
    sign_proof,
    sign_record,
)
from spikemesh.codec.tensors import (
    LazyTensor,
    TensorFileLayout,
    Tensors,
    iter_tensor_file_parts,
    read_metadata,
    read_tensor_file,
    read_tensors,
    view_weights,
    write_tensors,
)
from spikemesh.codec.ticket import Ticket, decode_ticket, encode_ticket, is_portable_url
from spikemesh.crdt import WEIGHT_ONE

__all__ = [
    "DENSE",
    "MAX_PART_BYTES",
    "MAX_RECORD_BYTES",
    "PART_BYTES",
    "TOP_K",
    "WEIGHT_ONE",
    "BlobPart",
    "Codebook",
    "GenesisReply",
    "GetBlob",
    "GetGenesis",
    "GetPartHashes",
    "Hello",
    "LazyTensor",
    "Message",
    "PackedDelta",
    "PartHashes",
    "PeerInfo",
    "QuantizedDelta",
    "Refusal",
    "Submission",
    "TensorFileLayout",
    "Tensors",
    "Ticket",
    "Verdict",
    "Welcome",
    "compute_run_id",
    "decode_delta",
    "decode_genesis",
    "decode_manifest",
    "decode_message",
    "decode_page",
    "decode_record",
    "decode_stored_head",
    "decode_stored_record",
    "decode_ticket",
    "dequantize",
    "encode_delta",
    "encode_genesis",
    "encode_message",
    "encode_ticket",
    "is_portable_url",
    "is_valid_proof",
    "iter_tensor_file_parts",
    "max_delta_bytes",
    "quantize",
    "read_delta",
    "read_metadata",
    "read_tensor_file",
    "read_tensors",
    "select_top_k",
    "sign_manifest",
    "sign_proof",
    "sign_record",
    "view_weights",
    "write_tensors",
]
