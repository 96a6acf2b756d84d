#!/bin/bash
# Messages that were delivered long ago count against ZMQ_SNDHWM (pyzmq 27.3.0, libzmq 4.3.5).
#
# With a mark of 128, an empty queue takes 128 messages at first, but only 65 after 63 were sent and
# received, and 128 again after 64: the sender's count is corrected once every half mark.  So a
# protocol whose window is half the mark can be refused its acknowledgements.
#
# Seen: "room after so many were delivered: {0: 128, 30: 98, 63: 65, 64: 128}".  Exits with 1 if
# that changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check pyzmq==27.3.0
"$folder/venv/bin/python" - <<'END'
import sys, time, zmq


def room(delivered):
    context = zmq.Context()
    reader, writer = context.socket(zmq.PULL), context.socket(zmq.PUSH)
    writer.sndhwm = 128
    writer.connect(f"tcp://127.0.0.1:{reader.bind_to_random_port('tcp://127.0.0.1')}")
    for _ in range(delivered):
        writer.send(b"a")
        reader.recv()
    reader.close(0)  # so that nothing leaves the queue any more
    time.sleep(1.0)
    taken = 0
    while writer.poll(200, zmq.POLLOUT):
        writer.send(b"a")
        taken += 1
    context.destroy(0)
    return taken


seen = {delivered: room(delivered) for delivered in (0, 30, 63, 64)}
print(f"libzmq {zmq.zmq_version()}: room after so many were delivered: {seen}")
sys.exit(seen != {0: 128, 30: 98, 63: 65, 64: 128})
END
