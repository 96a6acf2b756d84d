"""Checkpoints of live nodes are spaced by the time that fetching their states takes."""

import time

import pytest
from threaded import Threaded, Threads

import offbeat
from offbeat.runtime.gossip.live.driver import GossipDriver


class Restartable(Threaded):
    restarts_processes = True


class BehindSlowLink(GossipDriver):
    def _fetch_states(self):
        time.sleep(0.1)
        return super()._fetch_states()

    def _loop(self):
        self.first_interval_s = self._next_save_s - self._alarm_s
        return super()._loop()


@pytest.mark.parametrize("has_folder", [False, True])
def test_a_slow_first_fetch_postpones_the_next_checkpoint(has_folder, tmp_path):
    engine = Threads(carrier=Restartable, driver=BehindSlowLink)
    options = {"engine": engine, "folder": tmp_path if has_folder else None, "progress": False}
    offbeat.run(
        "quadratic", "allreduce", "2 real", stop={"steps": 2}, record={"save_every_s": 6}, **options
    )
    assert engine.loop.first_interval_s == pytest.approx(6)  # and not a thirtieth of it
