"""SIGTERM is noticed while the main thread sleeps in C, as in a GPU's backward pass."""

import subprocess
import sys

SCRIPT = """
import ctypes, os, signal, threading
from offbeat.runtime.distributed.peers.script.sigterm import watch_sigterm

libc, mutex, events = ctypes.CDLL(None), ctypes.create_string_buffer(128), []

def on_sigterm():
    events.append(threading.current_thread().name)
    libc.pthread_mutex_unlock(mutex)

signal.signal(signal.SIGTERM, lambda *_: None)
watch_sigterm(on_sigterm)
if not os.fork():
    os._exit(signal.set_wakeup_fd(-1) != -1)
assert os.wait()[1] == 0, "a child would report its own signals"
libc.pthread_mutex_lock(mutex)
threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGTERM)).start()
libc.pthread_mutex_lock(mutex)  # no signal interrupts it
print(*events)
"""


def test_a_thread_ends_a_wait_that_no_handler_can():
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], text=True, timeout=120)
    assert output == "offbeat signals\n"
