from .runtime import Runtime, Session
from .sampling import generate, sample
from .scoring import score_documents

__all__ = ["Runtime", "Session", "generate", "sample", "score_documents"]
