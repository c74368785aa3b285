from .report import write_report as write_report
from .server import serve_dashboard as serve_dashboard
