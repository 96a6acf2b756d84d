"""Ranks that each watch only a few others still agree, and their load does not grow."""

import pytest
from many_ranks import run_ranks, wait_for_late_rank

from offbeat.runtime.distributed.comm.exchange_tracker import LOSS, ROUND

CASES = [(1, 0), (23, 1), *(pytest.param(2 + 3 * k, k, marks=pytest.mark.wide) for k in range(15))]


@pytest.mark.wide
@pytest.mark.parametrize("count", [64, 1024])
def test_a_ranks_load_on_the_store_does_not_grow_with_the_ranks(count):
    (_, few), (_, many) = (run_ranks(n, wait_for_late_rank) for n in (16, count))
    for name in ("requests", "bytes"):
        assert many[name] / count <= 1.1 * few[name] / 16


@pytest.mark.each(3)
@pytest.mark.parametrize("blocks", [True, False])
@pytest.mark.parametrize(("count", "seed"), CASES)
def test_all_leave_a_meeting_with_the_exchanges_of_the_furthest(count, seed, blocks):
    kinds = [ROUND, LOSS, ROUND, ROUND, LOSS]

    def script(rank):
        draw = rank.simulation.random
        for meeting in range(2):
            for kind in kinds[: 5 if rank.index == (seed + meeting) % count else draw.randrange(4)]:
                rank.simulation.sleep(0.1 * draw.random())
                rank.exchange(kind, blocks)
            rank.exchanges.wait_for_all(lambda kind: rank.exchange(kind, blocks), lambda: None)
            rank.barrier()
        return rank.kinds

    assert run_ranks(count, script, seed)[0] == [2 * kinds] * count


@pytest.mark.parametrize(("count", "seed"), CASES[1:])
def test_all_learn_that_one_rank_has_passed_a_call_also_if_they_repeat_it(count, seed):
    def script(rank):
        rank.simulation.sleep(0.2 * rank.simulation.random.random())
        alone = [rank.meetings.do_all_call(is_optional=True) for _ in range(2) if rank.index]
        rank.board.own.run_step += 1
        rank.board.publish()
        return any(alone), rank.meetings.do_all_call(is_optional=True)

    assert run_ranks(count, script, seed)[0] == [(False, True)] * count


@pytest.mark.parametrize(("count", "seed"), CASES)
def test_no_rank_exits_before_the_last_has_reached_its_step(count, seed):
    def script(rank):
        rank.simulation.sleep(rank.simulation.random.random())
        arrived_s = rank.simulation.now_s
        rank.board.own.run_step = 1
        rank.board.publish()
        rank.board.wait_for_step(timeout_s=100)
        return arrived_s, rank.simulation.now_s

    arrived_s, left_s = zip(*run_ranks(count, script, seed)[0], strict=True)
    assert max(arrived_s) < min(left_s) <= max(left_s) < max(arrived_s) + 1
