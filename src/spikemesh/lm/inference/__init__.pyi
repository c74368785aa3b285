from .engine import EventEngine, Session
from .sampling import generate, sample
from .scoring import score_documents

__all__ = ["EventEngine", "Session", "generate", "sample", "score_documents"]
