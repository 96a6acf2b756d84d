"""The vectors, message items and effects that gossip nodes and all-reduces share."""
