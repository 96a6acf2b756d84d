"""The back end of a script under torchrun: gloo, and the store of its process group.

A rank claims a ticket for each batch (``claims.py``). With n nodes, ticket t is of step t // n.

1. Each ticket is used once, and all ranks stop after the same step.
2. An epoch uses each sample once: a reserved batch goes to whoever removes it by compare-and-set.
3. With nobody late, each rank has one ticket per step: without overlap, it claims after its round.
4. A script that waits for a round gets it: a full mailbox still serves requests of earlier steps.
5. States saved after a meeting are of one round: stepper and exchange copy theirs before moving on.
"""
