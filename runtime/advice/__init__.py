"""``offbeat advise``: from a model and a cluster to a method with its settings."""
