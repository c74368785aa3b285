"""What users see: the command line, the dashboard and the demo."""
