from .datastore import Datastore
from .engine import EventEngine, Session, compute_engine_loss
from .sampling import generate, sample
from .scoring import score_documents

__all__ = ["Datastore", "EventEngine", "Session", "compute_engine_loss", "generate", "sample", "score_documents"]
