"""Fast paths of the parameter-server loop. Their results equal those of the reference loop."""
