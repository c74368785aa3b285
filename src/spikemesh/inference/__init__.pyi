from .datastore import Datastore
from .engine import EventEngine, Session, engine_loss
from .sampling import generate, sample

__all__ = ["Datastore", "EventEngine", "Session", "engine_loss", "generate", "sample"]
