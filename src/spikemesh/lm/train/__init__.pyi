from .config import TrainConfig
from .device import DevicePlan, make_optimizer, plan_training
from .evaluation import EVAL_BYTES, evaluate_loss, held_out_loss
from .ngram_baseline import bigram_loss
from .optimizer import InnerOptimizer
from .param_groups import ParamGroup
from .tbptt import TBPTTRunner, stream_batches
from .trainer import Trainer

__all__ = [
    "EVAL_BYTES",
    "DevicePlan",
    "InnerOptimizer",
    "ParamGroup",
    "TBPTTRunner",
    "TrainConfig",
    "Trainer",
    "bigram_loss",
    "evaluate_loss",
    "held_out_loss",
    "make_optimizer",
    "plan_training",
    "stream_batches",
]
