"""A path on the loopback interface that can drop large packets, or lose its connections."""

import select
import socket
import threading
import time
from contextlib import suppress

SEGMENT_BYTES = 1400


class FaultyPath:
    """Forwards the connections to ``port`` to ``target``, at up to ``bytes_per_s`` each."""

    def __init__(self, port, target, bytes_per_s=None):
        self.drops_large_packets = False
        self.carried_bytes = 0
        self._bytes_per_s = bytes_per_s
        self._target = target
        self._sockets = []
        self._server = socket.create_server(("127.0.0.1", port))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):  # it has been closed
            while True:
                near = self._server.accept()[0]
                threading.Thread(target=self._carry, args=(near,), daemon=True).start()

    def _carry(self, near):
        with suppress(OSError), near, socket.create_connection(("127.0.0.1", self._target)) as far:
            self._sockets.append(near)
            is_stuck = False  # TCP delivers nothing behind a lost segment
            while True:
                for source in select.select([near, far], [], [])[0]:
                    if not (data := source.recv(2**16)):
                        return
                    is_stuck |= self.drops_large_packets and len(data) > SEGMENT_BYTES
                    if not is_stuck:
                        (far if source is near else near).sendall(data)
                        self.carried_bytes += len(data)
                        time.sleep(len(data) / self._bytes_per_s if self._bytes_per_s else 0)

    def cut(self):
        while self._sockets:
            with suppress(OSError):  # it has ended already
                self._sockets.pop().shutdown(socket.SHUT_RDWR)

    def close(self):
        self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self.cut()
