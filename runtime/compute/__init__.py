"""Jobs, the backends that compute them, and the worker-side code that all engines share."""
