"""The round thread, which exchanges updates between replicas while the script keeps training.

A *replica* is one copy of the model, and the *script* is the thread that runs the user's training
code. A *round* is one exchange between the replicas:

- The script *hands over* a gradient or an update, by putting it into the mailbox (``mailbox.py``).
- The round thread (``thread.py``) sends its *values*, with a small *note* (``notes.py``).
- When the round ends, the thread leaves a ``Step`` in the mailbox, which the script applies.

Each method has a subclass of ``Updates`` (``updates.py``), which decides what is sent and when. A
*meeting* is a call that all ranks make, such as ``optimizer.averaged()``.

Invariants, which ``test_round_thread.py`` and ``test_protocol.py`` check under a seeded clock:

1. All replicas apply the same means in the same order: whether and how to step is in the notes.
2. Each gradient or local step is in one update. It stays in the mailbox until a round ends with it.
3. The round thread touches no parameter or group of the script, and never waits for it.
4. Nothing is sent while all scripts pause: zeros go unrequested only after a round with a step.
5. A meeting leaves no gradient behind. All finish the latest round, and step on what is held.
6. The shards of an island have the same rounds, because its first rank decides for all.
7. A repeated transfer leaves no trace: it works on copies of the rounding errors and scales.
8. A rank waits for a job in ``batches()``. In ``step()`` it would deadlock with ``averaged()``.
"""
