"""The back end of ``offbeat launch``: machines that train over ZeroMQ, and may fail or rejoin.

``backend.py`` assembles it. A *meeting* is a barrier among the live machines, a *handover* is an
update that the script passes to the round thread, and the *ledger* is the run's replicated state.

``allreduce/quorum/rounds.py`` has the invariants of the rounds. Beside those:

1. A peer's copy and a saved state are the same bytes, so they load in the same way.
2. A copy is of one step. Its machine applies no round until its script is there, and reloads it.
3. In an epoch's last step a machine takes all its reserved batches, and before it none of the next.
4. A gossip node waits for its last SYNC call before the next, which bounds its lead and its inbox.
5. Gossip needs no receipts and no repair: each new view starts a new graph from the mean model.
6. Between two graphs, a late node still takes its batches, so schedulers and loaders stay equal.
"""
