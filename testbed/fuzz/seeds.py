"""Valid inputs from which the fuzzer starts. They are built by the encoders, so they follow changes to the formats."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import numpy as np
from msgspec.structs import replace
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

from spikemesh.diloco.outer import OuterConfig
from spikemesh.lm.data.listing import DataFile, Excluded, Hub, Listing, Web
from spikemesh.lm.dataset import STANDARD_LIBRARY, ReplacedDataset, RunDataset
from spikemesh.lm.tokenizer.files import TOKENIZER, TOKENIZER_CONFIG
from spikemesh.lm.train import TrainConfig
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, write_model_file
from spikemesh.models.transformers import files
from spikemesh.models.transformers.family import TransformersConfig
from spikemesh.public import signs
from spikemesh.public.protocol import Outcome, Receipt, Rejection, Submission
from spikemesh.swarm import codec, crdt
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.entries import encode_entries
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import Settings, Steering, moderation
from spikemesh.swarm.crdt.branches import VECTOR_ENTRY
from spikemesh.swarm.crdt.guest_list import AdmissionRules, Approval, Door, Voucher, derive_code
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.crdt.manifest import CurvePoint, ShareRange
from spikemesh.swarm.crdt.records import Ancestry, BufferSpec, CreditedWorker, LocalTensor, Timeline, TimelineEnd
from spikemesh.ui.dashboard.access import SECRET_HEADER
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec
from spikemesh.utils.files.safetensors_header import pack_header
from testbed.fuzz.table_seeds import CHATS
from testbed.runtime.handmade import WITH_MERGES
from testbed.simulator.fixtures import (
    GENESIS,
    NUM_COORDINATES,
    RUN_ID,
    make_aggregate_update,
    make_entry,
    make_proof,
    make_update,
    peer_id,
)

MODEL_SIZES = (1, 67, 300, CHUNK_COORDINATES + 9)
"""The numbers of coordinates for which deltas are decoded. The first byte of an input selects one."""

RECORDS = (
    make_update(1, 1, name="ada", loss_change=-0.25, time_s=1 << 31, delay=0.5)[0],
    make_aggregate_update(0, 1, [peer_id(8), make_entry(peer_id(9), 300, name="bö")])[0],
    make_aggregate_update(0, 2, [], fragment=3)[0],
    *(make_update(2, seq)[0] for seq in range(1, 18)),  # enough for a comparison to split the tail into ranges
)
HISTORY = RECORDS[:2]
INITIAL = crdt.RecordSet.initial(replace(GENESIS, is_public=True), RUN_ID)
REPLICA = crdt.Replica(INITIAL.insert(RECORDS), crdt.Accumulator.zero(NUM_COORDINATES))
RUN = moderation.decide(INITIAL.insert(HISTORY), moderation.AddSealer(peer_id(1))).records
"""A run with two sealers, and with `HISTORY` in its tail."""
PEER = codec.PeerInfo(id=peer_id(1), addresses=("10.0.0.1:80", "[fe80::1%2]:443"), relay_url="https://relay.example")

TOKENIZER_SETTINGS = {
    "bos_token": "<s>",
    "eos_token": "</s>",
    "extra_special_tokens": {"tool_token": "<unk>"},
    "additional_special_tokens": ["<unk>"],
    "split_special_tokens": False,
    "clean_up_tokenization_spaces": True,
    "padding_side": "left",
    "truncation_side": "right",
    "model_max_length": 1e30,
    "model_input_names": ["input_ids"],
}
DASHBOARD_SECRET = "secret"


def split_delta_input(data: bytes) -> tuple[int, bytes]:
    """Return the number of coordinates that an input selects, and its encoded delta."""
    return MODEL_SIZES[sum(data[:1]) % len(MODEL_SIZES)], data[1:]


def make_deltas() -> list[bytes]:
    """Return deltas with every position encoding, each after the index of its model size."""
    rng = np.random.default_rng(0)
    seeds = []
    for index, size in enumerate(MODEL_SIZES):
        for count in sorted({min(size, count) for count in (0, 1, 5, 30, 67, 150)}):
            indices = np.sort(rng.choice(size, count, replace=False))
            values = rng.standard_normal(count).astype(np.float32) / 100
            codebook = codec.DENSE if count == size else codec.TOP_K
            delta = codec.QuantizedDelta.from_values(values, indices, size, codebook, GENESIS.fixed_point_exponent)
            seeds.append(bytes([index]) + codec.encode_delta(delta))
    return seeds


def make_sign_deltas() -> list[bytes]:
    """Return sign deltas with several strides, each after the index of its model size."""
    rng = np.random.default_rng(0)
    seeds = []
    for index, size in enumerate(MODEL_SIZES):
        # The denser deltas of the largest model would be longer than the fuzzer's inputs.
        for stride in (4, 16) if size > CHUNK_COORDINATES else (1, 2):
            delta = signs.SignDelta.from_values(
                rng.standard_normal(size, np.float32), signs.Selection(stride, stride - 1)
            )
            seeds.append(bytes([index]) + signs.encode_signs([delta], size))
    return seeds


def make_records() -> list[bytes]:
    with_vector, _ = make_update(3, 1, clock=RUN.next_clock, version_vector=VECTOR_ENTRY.pack(peer_id(1), 1, 1))
    timeline = Timeline(7, (TimelineEnd(5, 1), TimelineEnd(6, 2)))
    restored, _ = make_update(3, 3, timeline=timeline, rollback_id=1, step=9, disagrees=True)
    return [record.wire[SIGNATURE_BYTES:] for record in (*RECORDS[:3], with_vector, restored)]


def make_entry_lists() -> list[bytes]:
    large = make_entry(peer_id(7), 1 << 40, round=1 << 15, num_tokens=1 << 30, name="n" * 32)
    large = replace(large, is_established=True, proven_tokens=1 << 45, speed=1 << 30, step=1 << 20)
    large = replace(large, reputation=-0.5, size=2.0, weight=0.25, num_excess_tokens=1 << 20)
    return [encode_entries(entries) for entries in (RECORDS[1].body.aggregate, [large])]


def make_decisions() -> list[bytes]:
    actions: list[moderation.Action] = [
        moderation.AddInvite("lab", peer_id(5)),
        moderation.AddSealer(peer_id(2)),
        moderation.Approve((Approval(derive_code(peer_id(8)), "ada"),)),
        moderation.AddVoucher(Voucher(derive_code(peer_id(9)), 2, "bo")),
        moderation.RemoveSealer(peer_id(1)),
        moderation.BanKey(peer_id(1)),
        moderation.BanGuests((peer_id(8), peer_id(9)), retract=True),
        moderation.BanInvite("default", retract=True),
        moderation.Rollback(HISTORY[1].id),
    ]
    bodies = [moderation.decide(RUN, action).decision.body for action in actions]
    bodies.append(moderation.decide_restore(RUN, INITIAL).decision.body)
    settings = Settings(budget_tokens=10**9, learning_rate=0.01, round_s=2.5, round_tokens=1000, dataset=b"list")
    bodies.append(
        replace(
            bodies[0],
            steering=Steering(1, replace(settings, door=Door(is_open=True, max_guests=2, until_s=1), apply_at="a")),
        )
    )
    return [encode(body) for body in bodies]


def make_rosters() -> list[bytes]:
    wires = [bytes(SIGNATURE_BYTES) + body for body in make_decisions()]
    return [encode(wires[:1]), encode(wires)]


def make_manifests() -> list[bytes]:
    sealed = moderation.seal(RUN, peer_id(1)).body
    removals = (crdt.Removal(0, 1, "retracted"), crdt.Removal(1, 2, "rolled back"))
    moderated = replace(sealed, reset=crdt.ResetRef(1, 2, RUN_ID), rollback_id=1 << 40, removals=removals)
    averaged = replace(sealed, shares=(ShareRange(0, bytes([96])),))
    point = CurvePoint(num_tokens=1, loss_nats=1.5, digest=RUN_ID, signer=peer_id(1), signature=bytes(SIGNATURE_BYTES))
    scored = replace(sealed, curve=(point, replace(point, num_tokens=2)))
    return [encode(body) for body in (INITIAL.manifest.body, sealed, moderated, averaged, scored)]


def make_pages() -> list[bytes]:
    return [pack_records(HISTORY)]


def make_guest_messages() -> list[bytes]:
    messages = [
        Submission(),
        Submission(record=b"record", start_time_s=1e9, aggregate_seq=3, was_downloaded=True),
        Receipt(state="full", due_s=(0.0,), max_bytes=0, num_aggregates=3, other_aggregators=(PEER,)),
        Receipt(state="queued", due_s=(1.0,), max_bytes=9, outcomes=(Outcome(1, Rejection.COPY),)),
        Receipt(state="unapproved", due_s=(1.0,), max_bytes=0, follows_older_process=True),
        Receipt(state="judged", due_s=(2.0, 0.0, 1.0), max_bytes=9, outcomes=(Outcome(1, None, 2),), awaited_seq=7),
    ]
    return list(map(encode, messages))


def make_messages() -> list[bytes]:
    ids = tuple(record.id for record in RECORDS[:2])
    sync = replace(crdt.make_push(REPLICA), set_digest=bytes(32))
    messages: list[codec.Message] = [
        codec.Hello(run_id=RUN_ID, address=PEER, name="ada", software="1.0", is_training=True, proof=make_proof(1)),
        codec.Welcome(peers=(PEER,), address=PEER, name="ada", software="1.0", is_training=True, proof=make_proof(1)),
        codec.GetGenesis(run_id=RUN_ID),
        codec.GenesisReply(data=b"genesis"),
        codec.GetDecisions(),
        codec.DecisionsReply(decisions=(b"decision",), history_bytes=9),
        codec.GetBlob(hash=RUN_ID, offset=0, length=9),
        codec.BlobPart(data=b"part", total_bytes=9),
        codec.GetPartHashes(hash=RUN_ID),
        codec.PartHashes(total_bytes=9, hashes=ids),
        codec.ExtensionRequest(data=b"request"),
        codec.ExtensionReply(data=b"reply"),
        codec.Refusal(reason="busy", text="try again"),
        replace(sync, fingerprints={"": bytes(16)}),
        replace(sync, fingerprints={"a": bytes(16)}, id_lists={ids[0].hex()[0]: (ids[0], RUN_ID)}),
        replace(sync, wanted=ids, records=(b"record",), manifest=b"manifest", is_full=True, is_on_hold=True),
        replace(sync, roster_digest=bytes(32), decisions=(b"decision",)),
    ]
    return [codec.encode_message(message) for message in messages]


def make_tickets() -> list[bytes]:
    """Return the payloads of three tickets, and a whole ticket."""
    return [
        encode([RUN_ID, [[PEER.id, [], None]], [], None]),
        encode([RUN_ID, [[PEER.id, PEER.addresses, PEER.relay_url]], ["s3://bucket/run"], bytes(32)]),
        encode([RUN_ID, [[PEER.id, [], None], [peer_id(2), [], None]], [], None, PEER.relay_url, True]),
        codec.encode_ticket(RUN_ID, [codec.PeerInfo(id=PEER.id)]).encode(),
    ]


def make_geneses() -> list[bytes]:
    tensors = TensorSpec("a", (4, 5), 7, True), TensorSpec("b", (), 1, False)
    configured = replace(GENESIS, model={"n": 3, "f": "lif"}, train={"lr": 0.1}, outer={"on": True}, tensors=tensors)
    public = replace(GENESIS, is_public=True, dataset=b"listing", budget_tokens=10**9, round_tokens=1000, round_s=2.5)
    streaming = replace(
        public,
        num_fragments=3,
        admission=AdmissionRules(apply_at="a", vouchers=(Voucher(bytes(9)),)),
        min_round_s=1.0,
        architecture="spiking",
    )
    worker = CreditedWorker(name="ada", key="0" * 16, is_guest=True, num_updates=1, num_tokens=9)
    ancestry = Ancestry(workers=(worker,), num_other_workers=2, datasets=("hf:a/b",))
    continued = replace(GENESIS, model_files=b"files", reference_losses=(1.5,), ancestry=ancestry)
    attached = replace(
        configured, local_tensors=(LocalTensor("c", "tied", "a"),), buffers=(BufferSpec("d", "float32", (2,)),)
    )
    return [codec.encode_genesis(genesis) for genesis in (GENESIS, attached, public, streaming, continued)]


def make_datasets() -> list[bytes]:
    hub = Listing(origin=Hub("a/b", "0" * 40), column="text", train=(DataFile("data/a.parquet", 9),))
    hub = replace(hub, validation=(DataFile("data/b.parquet", 9),))
    web = Listing(origin=Web(), column="text", train=(DataFile("https://a.example:8/a.txt", 9, "sha256=" + "0" * 64),))
    return [
        encode(RunDataset(source=STANDARD_LIBRARY, validation_hash=RUN_ID, library_hash=RUN_ID)),
        encode(RunDataset(source=hub, validation=(b"text",), excluded=(Excluded(b"key", 0, 4),))),
        encode(ReplacedDataset(source=web, num_text_bytes=9)),
    ]


def make_configs() -> list[bytes]:
    configs = ModelConfig(**WITH_MERGES), TrainConfig(), OuterConfig(), TransformersConfig(assistant_only_loss=True)
    return [encode(config.to_dict()) for config in configs]


def make_family_files() -> list[bytes]:
    """Return the files of a transformers model, before their compression."""
    contents = {
        files.CONFIG: b'{"n_layer": 2, "_path": "a", "attn_implementation": "sdpa", "b": [{"__float__": "Infinity"}]}',
        files.GENERATION_CONFIG: b'{"eos_token_id": [1, 2], "top_p": 0.5}',
        TOKENIZER_CONFIG: json.dumps(TOKENIZER_SETTINGS | {"auto_map": {}}).encode(),
        files.PROVENANCE: b'{"repo": "a/b", "license": "mit", "dropped": ["c"]}',
    }
    return [encode(contents)]


def make_tokenizers() -> list[bytes]:
    """Return JSON with the contents of `tokenizer.json` and `tokenizer_config.json`, for each common algorithm."""
    words = ["<s>", "</s>", "<unk>", "T", "h", "e", "he", "Ġ", "▁", "Ã", "<0xC3>", "##e"]
    vocab = {word: index for index, word in enumerate(words)}
    bpe = Tokenizer(models.BPE(vocab, [("h", "e")]))
    bpe.pre_tokenizer = pre_tokenizers.ByteLevel()
    bpe.decoder = decoders.ByteLevel()
    unigram = Tokenizer(models.Unigram([(word, -1.0) for word in words], 2, True))
    unigram.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Replace(" ", "▁")])
    unigram.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Metaspace()])
    unigram.post_processor = processors.TemplateProcessing("<s> $A </s>", None, [("<s>", 0), ("</s>", 1)])
    word_piece = Tokenizer(models.WordPiece(vocab, unk_token="<unk>"))
    word_piece.pre_tokenizer = pre_tokenizers.Whitespace()
    word_piece.decoder = decoders.WordPiece()
    seeds = []
    for tokenizer in (bpe, unigram, word_piece):
        tokenizer.add_special_tokens(words[:2])
        contents = {TOKENIZER: json.loads(tokenizer.to_str()), TOKENIZER_CONFIG: TOKENIZER_SETTINGS}
        seeds.append(json.dumps(contents).encode())
    return seeds


def make_chats() -> list[bytes]:
    """Return JSON with a chat template and a row of a dataset. The template is a list of parts, to be rearranged."""
    start = ["{{ bos_token }}", "{% if tools %}{{ tools | tojson }}{% endif %}", "{% for turn in messages %}"]
    turn = ["{{ turn.content | trim }}", "{{ turn.get('tool_calls', '') }}", "{{ eos_token }}"]
    end = ["{% endfor %}", "{% if add_generation_prompt %}assistant: {% endif %}"]
    plain = [*start, "{{ turn.role }}: ", *turn, *end]
    with_blocks = [*start, "{{ turn.role }}: ", "{% generation %}", *turn, "{% endgeneration %}", *end]
    return [json.dumps([template, row]).encode() for template in (plain, with_blocks) for row in CHATS]


def make_requests() -> list[bytes]:
    """Return the path, the headers and the body of requests to the dashboard's controls."""
    headers = f"host: localhost:80\norigin: http://localhost:80\n{SECRET_HEADER}: {DASHBOARD_SECRET}"
    limits = {"max-load": 50, "hours": "22-7", "yield-gpu": False, "only-idle": True, "monthly-gb": 20.5}
    bodies = {"/pause": {"is_paused": True}, "/limits": limits, "/prompt": {"prompt": "Once é"}}
    return [f"{path}\n{headers}\n\n{json.dumps(body)}".encode() for path, body in bodies.items()]


def make_models() -> list[bytes]:
    config = ModelConfig(d_model=1, d_ff=1, density=1.0)
    size = sum(spec.num_coordinates for spec in config.layout.tensor_specs())
    weights = ModelWeights.from_flat(config, np.ones(size, np.float32))
    with tempfile.TemporaryDirectory() as folder:
        write_model_file(Path(folder, "dense"), weights, dense=True)
        write_model_file(Path(folder, "compact"), weights)
        write_model_file(Path(folder, "int4"), weights.quantize("int4"))
        return [path.read_bytes() for path in sorted(Path(folder).iterdir())]


def make_releases() -> list[bytes]:
    build = {"archive": {"sha256": "0" * 64, "num_parts": 2}, "wheel": "a-1.whl", "python": "3.12"}
    return [json.dumps({"version": "1.0", "builds": {"Linux-x86_64": build}, "pins": {"numpy": "2.0"}}).encode()]


def make_tensor_files() -> list[bytes]:
    return [
        codec.write_tensors({}),
        codec.write_tensors({"w": np.ones((2, 1), np.float32)}, {"key": "value"}),
        codec.write_tensors({"mask": np.array([True, False]), "seed": np.array(7)}),
        codec.write_tensors({"empty": np.ones((0, 3), np.int8)}),
        pack_header([("a", "U8", (1,), 1), ("b", "BF16", (1,), 2)]) + bytes(3),
        pack_header([("empty", "F16", (2, 0), 0)]),
    ]
