"""Live nodes that take their rounds from ``quorum``, and so survive the failures of others."""
