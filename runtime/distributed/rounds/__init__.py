"""The round thread, which exchanges updates between replicas while the script keeps training.

A *replica* is one copy of the model, and the *script* is the thread that runs the user's training
code. A *round* is one exchange between the replicas:

- The script *hands over* a gradient or an update, by putting it into the mailbox (``mailbox.py``).
- The round thread (``thread.py``) sends its *values*, with a small *note* (``notes.py``).
- When the round ends, the thread leaves a ``Step`` in the mailbox, which the script applies.

Each method has a subclass of ``Updates`` (``updates.py``), which decides what is sent and when. A
*meeting* is a call that all ranks make, such as ``optimizer.averaged()``.
"""
