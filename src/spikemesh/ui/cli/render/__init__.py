"""Format the reports and events of subcommands as text or JSON."""
