from .adamw import AdamW
from .config import TrainConfig
from .data.corpus import Corpus, sample_batch, take_eval_sequences, take_spaced_sequences
from .data.discovery import DocumentStream, check_dataset_exists
from .data.documents import Text
from .device import DevicePlan, plan_training
from .evaluation import EVAL_BYTES, EVAL_SEQ_LEN, evaluate_loss, held_out_loss
from .ngram_baseline import bigram_loss, unigram_loss
from .step import train_step
from .tbptt import TBPTTRunner
from .trainer import Trainer

__all__ = [
    "EVAL_BYTES",
    "EVAL_SEQ_LEN",
    "AdamW",
    "Corpus",
    "DevicePlan",
    "DocumentStream",
    "TBPTTRunner",
    "Text",
    "TrainConfig",
    "Trainer",
    "bigram_loss",
    "check_dataset_exists",
    "evaluate_loss",
    "held_out_loss",
    "plan_training",
    "sample_batch",
    "take_eval_sequences",
    "take_spaced_sequences",
    "train_step",
    "unigram_loss",
]
