"""How long actors may take to start."""

from types import SimpleNamespace

from offbeat.runtime.engines.ray import actors


def test_the_timeout_of_the_last_actor_does_not_shrink_when_the_others_start(monkeypatch):
    slots = [SimpleNamespace(ready=object(), limit_s=60.0) for _ in range(8)]
    supervisor = SimpleNamespace(slots=slots, _most_starting=0, kill=lambda index: None)

    def find_late(now_s):
        monkeypatch.setattr(actors, "time", SimpleNamespace(monotonic=lambda: now_s))
        return [index for index, _ in actors.ActorSupervisor._find_late_starts(supervisor)]

    assert find_late(80) == []
    for slot in slots[:7]:
        slot.ready = None
    assert find_late(81) == []
    assert find_late(60 + 8 * 10 + 1) == [7]

    slots[7].ready = None
    assert find_late(200) == []
    slots[0].ready, slots[0].limit_s = object(), 260.0  # it restarts alone
    assert find_late(260 + 10 + 1) == [0]
