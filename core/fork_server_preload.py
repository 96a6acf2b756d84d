"""Imported by the fork server of ``multiprocessing``, it makes that server ignore SIGTERM.

The server's children keep its earlier handler. It still ends with the process that has started it.
"""

import signal
import sys
from functools import partial

from offbeat.core.system import call_after_fork

if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    call_after_fork(partial(signal.signal, signal.SIGTERM, handler))
