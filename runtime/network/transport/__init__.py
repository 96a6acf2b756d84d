"""Sockets, authentication, connection limits, process launching and Prometheus metrics."""
