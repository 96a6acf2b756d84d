"""Asynchronous gradient tracking with a straggler: the warning, and the order that it advises."""

import pytest

import offbeat
from offbeat.runtime.experiment.loading import from_table


@pytest.mark.parametrize(
    ("algorithm", "mode", "warns"),
    [
        ("dsgt", "asynchronous", True),
        ("momentum-tracking(order=adapt-then-combine)", "asynchronous", True),
        ("dsgt(order=combine-then-adapt)", "asynchronous", False),
        ("motef", "asynchronous", False),
        ("dsgt", "synchronous", False),
    ],
)
def test_the_order_that_oscillates_is_named_before_the_run(algorithm, mode, warns):
    table = {"task": "quadratic(2)", "algorithm": algorithm, "mode": mode, "topology": "ring"}
    assert ("order to combine-then-adapt" in " ".join(from_table(table)[0].notes)) == warns


@pytest.mark.wide
def test_the_advised_order_converges_where_the_other_oscillates():
    def run(order):
        method = f"dsgt(lr=0.08, order={order})"
        fleet = "16 lognormal(0.3) stragglers=1x10"
        options = {"mode": "asynchronous", "stop": {"seconds": 100}, "evaluate": {}}
        return offbeat.run("least-squares(10)", method, fleet, "hypercube", **options).final

    assert run("combine-then-adapt")["loss_worst"] < 0.01
    assert run("adapt-then-combine")["loss_worst"] > 0.1
