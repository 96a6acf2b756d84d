"""Rounds among nodes that come and go, as state machines without sockets or clocks."""
