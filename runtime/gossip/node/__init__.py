"""One gossip node as a state machine, without a clock or sockets."""
