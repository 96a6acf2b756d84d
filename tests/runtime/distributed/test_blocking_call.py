"""Looking at the script's stack from another thread does not freeze the process."""

import subprocess
import sys

PROGRAM = """
import faulthandler, gc, threading, time
from offbeat.runtime.distributed.comm.collectives import find_blocking_call

def look_repeatedly():
    objects = []
    for index in range(200):
        objects += [set() for _ in range(index % 5)]  # varies where the next collection begins
        time.sleep(0.001)
        find_blocking_call(threading.main_thread().ident)

faulthandler.dump_traceback_later(30, exit=True)
gc.freeze()
gc.callbacks.append(lambda *_: time.sleep(0.002))  # releases the GIL, as freeing a tensor does
gc.set_threshold(1)
threads = [threading.Thread(target=look_repeatedly) for _ in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
gc.callbacks.clear()
faulthandler.cancel_dump_traceback_later()
assert gc.isenabled()
gc.disable()
look_repeatedly()
assert not gc.isenabled()
"""


def test_a_garbage_collection_does_not_deadlock_threads_that_look_at_the_stack():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
