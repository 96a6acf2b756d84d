"""What the machines of an unchanged script report when one of them is lost or fails."""

from collections import deque

import pytest

from offbeat.runtime.distributed.peers.disk.attempts import PEER_END, PeerEnd, read_line
from offbeat.runtime.distributed.peers.group import run_links
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.network.links import CLOSED, LinkEvent

NAMES = list("abc")


class HeldLinks:
    """Links whose messages wait until a test delivers them."""

    def __init__(self, index, inboxes, on_input):
        self.index, self.inboxes, self.on_input = index, inboxes, on_input

    def send(self, sends):
        for send in sends:
            message = Envelope(send.to, self.index, 0, 0, send.kind, send.number, send.items)
            self.inboxes[send.to].append(message)

    def receive(self):
        while self.inboxes[self.index]:
            yield self.inboxes[self.index].popleft()

    def deliver(self, *events):
        """Pass on the waiting messages, and then the events."""
        self.inboxes[self.index].extend(events)
        self.on_input()

    def close(self):
        pass


@pytest.fixture
def read_codes(tmp_path):
    """Return a function that lists the exit codes that the machines have reported, or else 0."""
    paths = [tmp_path / name / PEER_END for name in NAMES]
    return lambda: [read_line(path, PeerEnd).code for path in paths]


@pytest.fixture
def machines(tmp_path):
    """Return the links of three machines whose run has formed."""
    inboxes, machines = [deque() for _ in NAMES], []
    for index in range(3):
        (scratch := tmp_path / NAMES[index]).mkdir()
        launch = LaunchSettings(NAMES, [], [1] * 3, index, "", min_replicas=3, scratch=str(scratch))
        machine = run_links.RunLinks(launch, run_links.Greeting())
        machine.links = HeldLinks(index, inboxes, machine._read_inputs)
        machines.append(machine)
        inboxes[index] += [LinkEvent(peer, True) for peer in range(3) if peer != index]
    for machine in 2 * machines:  # each greets the others, and then reads their greetings
        machine.links.deliver()
    return machines


def lose(name):
    return LinkEvent(NAMES.index(name), False, CLOSED)


def test_a_machine_that_sees_a_survivor_end_first_names_the_lost_one(machines, read_codes, capsys):
    a, b, _ = machines
    a.links.deliver(lose("c"))
    a.wait_for_cause()
    a.announce_failure(1, "RuntimeError('Connection closed by peer')")
    a.close()
    assert read_codes() == [5, 0, 0]  # and not the 1 of the script's own error
    b.links.deliver(lose("a"), lose("c"))
    b.close()
    assert read_codes() == [5, 5, 0]
    assert capsys.readouterr().err == 2 * f"offbeat: c is lost, because {CLOSED}. All ranks end.\n"


def test_a_failure_is_reported_with_its_own_machine(machines, read_codes, capsys):
    a, b, c = machines
    c.announce_failure(1, "no disk")
    a.links.deliver()
    a.links.inboxes[1].popleft()  # b hears of it only from a
    b.links.deliver()
    for machine in machines:
        machine.close()
    assert read_codes() == [5, 5, 0]
    assert capsys.readouterr().err == 2 * "offbeat: c has failed: no disk. All ranks end.\n"
