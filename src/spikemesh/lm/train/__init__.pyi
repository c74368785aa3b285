from .config import DevicePlan, ParamGroup, TrainConfig
from .device import plan_training
from .evaluation import EVAL_BYTES, evaluate_loss, held_out_loss
from .step import Batch, DeviceModel, TrainingStep
from .trainer import Trainer, stream_batches

__all__ = [
    "EVAL_BYTES",
    "Batch",
    "DeviceModel",
    "DevicePlan",
    "ParamGroup",
    "TrainConfig",
    "Trainer",
    "TrainingStep",
    "evaluate_loss",
    "held_out_loss",
    "plan_training",
    "stream_batches",
]
