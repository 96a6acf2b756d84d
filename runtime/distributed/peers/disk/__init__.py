"""A machine's files: its saved state, its progress, and its claims on shared folders."""
