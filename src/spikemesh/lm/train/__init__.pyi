from .adamw import AdamW
from .config import TrainConfig
from .device import DevicePlan, plan_training
from .evaluation import EVAL_BYTES, evaluate_loss, held_out_loss
from .ngram_baseline import bigram_loss
from .tbptt import TBPTTRunner, stream_batches
from .trainer import Trainer

__all__ = [
    "EVAL_BYTES",
    "AdamW",
    "DevicePlan",
    "TBPTTRunner",
    "TrainConfig",
    "Trainer",
    "bigram_loss",
    "evaluate_loss",
    "held_out_loss",
    "plan_training",
    "stream_batches",
]
