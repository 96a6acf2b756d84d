"""Fast paths of asynchronous gossip. Their results equal those of the reference loop."""
