"""Gives the machines of a script the speeds, links and outages of a fleet, on one host.

A run must repeat. So the loop reads all times from ``core/clock.py``, and no decision depends on
real time, free memory or a third thread. Within a turn the script runs until it waits, and then the
round thread. Both wait only on the mailbox's condition or the exchange's event, since any other
wait stops the clock. Periodic checks of timeouts use ``clock.stretch_tick_s``, as each costs a
turn. The clock waits for a killed machine's new process only when its outage ends.
"""
