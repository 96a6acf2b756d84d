"""The driver's commands keep the encoding that earlier releases use on the wire."""

import pytest

from offbeat.runtime.gossip.live.messages import (
    Begin,
    Notify,
    Query,
    Transmitted,
    decode_command,
    encode_command,
)


@pytest.mark.parametrize(
    ("command", "encoded"),
    [
        (Begin(1.5), ("begin", 1.5)),
        (Notify("extend", 20), ("tell", "extend", 20)),
        (Query(3, "state"), ("ask", 3, "state")),
        (Transmitted(0, 1, 7, 2.5), ("through", 0, 1, 7, 2.5)),
    ],
)
def test_commands_round_trip_through_their_wire_form(command, encoded):
    assert encode_command(command) == encoded
    assert decode_command(list(encoded)) == command
