"""The ZeroMQ engine, for processes that share only a network."""
