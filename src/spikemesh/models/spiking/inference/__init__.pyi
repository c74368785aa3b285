from .runtime import Runtime, Session
from .sampling import sample
from .scoring import score_documents

__all__ = ["Runtime", "Session", "sample", "score_documents"]
