from .calibration import CalibrationReport, Refit, calibrate, calibration_tokens, mean_rates
from .config import TrainConfig
from .data.corpus import Corpus, batch, held_out_passages, held_out_windows, spread_windows
from .data.discovery import Document
from .data.documents import Bytes, Text
from .evaluation import HELD_OUT_BYTES, WINDOW_TOKENS, held_out_loss, loss_on, streaming_loss
from .ngram_baseline import bigram_loss, unigram_loss
from .reader import Reader
from .step import AdamW, StepResult, next_byte_loss, train_step
from .trainer import Trainer, StepStatistics

__all__ = [
    "HELD_OUT_BYTES",
    "WINDOW_TOKENS",
    "AdamW",
    "Bytes",
    "CalibrationReport",
    "Corpus",
    "Document",
    "Trainer",
    "Reader",
    "TrainConfig",
    "Refit",
    "StepResult",
    "StepStatistics",
    "Text",
    "batch",
    "bigram_loss",
    "calibrate",
    "calibration_tokens",
    "held_out_loss",
    "held_out_passages",
    "held_out_windows",
    "loss_on",
    "mean_rates",
    "next_byte_loss",
    "spread_windows",
    "streaming_loss",
    "train_step",
    "unigram_loss",
]
