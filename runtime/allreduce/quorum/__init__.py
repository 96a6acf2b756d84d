"""Fault-tolerant rounds among nodes that fail and rejoin, as state machines without I/O.

Start with ``rounds.py``. A *view* is the agreed set of members, a *note* is the metadata of a
member's update, and an *attempt* is one try at a round within one view.
"""
