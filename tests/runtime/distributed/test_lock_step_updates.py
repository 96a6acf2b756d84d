"""All machines of an all-reduce agree on when a mean is complete, also after a restart."""

import numpy as np
import pytest

from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.rounds.lock_step_updates import LockStepPayload, LockStepUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import (
    NO_INFO,
    UNKNOWN_SPEED,
    FinishedRound,
    RoundNote,
)

MACHINES = 3


def start_machine(me):
    return LockStepUpdates(Layout(None, [1]), me)


def run_round(machines, gradients, without_model=()):
    """Return each machine's mean after a round with these gradients, or None if it still waits."""
    notes = {me: RoundNote() for me in range(MACHINES)}
    for me, machine in enumerate(machines):
        payload = LockStepPayload(np.array([gradients.get(me)]), 1, 1, 0, NO_INFO, UNKNOWN_SPEED)
        machine.make_values([Handover(payload)] if me in gradients else [], notes[me], 0)
    means = []
    for machine in machines:
        mean = np.array([sum(gradients.values()) / MACHINES]) if gradients else None
        finished = FinishedRound(
            0, mean, notes, frozenset(notes), without_model=frozenset(without_model)
        )
        step = machine.make_step(finished, 0.0)
        means.append(step and step.mean.item())
    return means


@pytest.mark.parametrize("without_model", [[0], []], ids=["copying", "copied"])
def test_all_wait_for_the_new_gradient_of_a_restarted_machine(without_model):
    machines = list(map(start_machine, range(MACHINES)))
    assert run_round(machines, {0: 3.0, 1: 6.0}) == [None] * MACHINES
    machines[0] = start_machine(0)
    machines[0].load_state(machines[1].dump_state())
    assert not machines[0].is_waiting
    assert run_round(machines, {2: 9.0}, without_model) == [None] * MACHINES
    assert run_round(machines, {0: 6.0}) == pytest.approx([(3 + 6 + 9 + 6) / 4] * MACHINES)
    assert run_round(machines, {0: 1.0}) == [None] * MACHINES
    assert machines[0].is_waiting
    assert run_round(machines, {1: 2.0, 2: 3.0}) == pytest.approx([2.0] * MACHINES)


def test_a_machine_that_restarts_with_a_gradient_completes_the_mean():
    machines = list(map(start_machine, range(MACHINES)))
    run_round(machines, {0: 3.0, 1: 6.0})
    machines[0] = start_machine(0)
    machines[0].load_state(machines[1].dump_state())
    assert run_round(machines, {0: 6.0, 2: 9.0}) == pytest.approx([6.0] * MACHINES)
