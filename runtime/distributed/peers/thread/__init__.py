"""A machine's round thread, and the state that it shares with the script and the peers."""
