"""The back end of ``offbeat launch``: machines that train over ZeroMQ, and may fail or rejoin.

``backend.py`` assembles it. A *meeting* is a barrier among the live machines, a *handover* is an
update that the script passes to the round thread, and the *ledger* is the run's replicated state.
"""
