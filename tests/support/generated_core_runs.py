"""Runs a generated script with a core method and random delays, and checks the guide's rules.

    python tests/support/generated_core_runs.py FIRST_SEED COUNT

Such a method takes other steps than DDP. So plain DDP only shows what must be equal on all ranks,
what must not move, and about how far the loss must fall.
"""

import random
import re

import generated_runs
import numpy as np
from generated_runs import GUIDE, Case, Outcome, describe_errors, run_script
from script_generator import CORE_HABITS, draw_habits

METHODS = {  # and their local steps
    "asgrad": None,
    "async-allreduce": None,
    "delayed-nesterov-auto": 3,
    "async-diloco": 3,
    "motef-auto": None,
    "motef-pairs": None,
}
BALANCED_SHARE, LAUNCHED_SHARE, CORE_SHARE = 0.12, 0.02, 0.2
REFUSALS = generated_runs.REFUSALS | {
    "no torch optimiser": "no torch optimiser",
    "takes one optimiser": "several optimisers",
}
LOSS_MARGIN = 0.25  # of a loss that begins at 1.4, in about twenty steps


def draw_case(seed):
    generator = random.Random(seed)
    habits, method = draw_habits(generator), generator.choice([*METHODS])
    for name, values in CORE_HABITS.items():
        if generator.random() < CORE_SHARE:
            habits[name] = generator.choice(values)
    is_balanced, is_launched = (
        generator.random() < one for one in (BALANCED_SHARE, LAUNCHED_SHARE)
    )
    has_real_links = is_launched and generator.random() < 0.5
    return Case(habits, method, is_balanced, is_launched, seed, METHODS[method], has_real_links)


def are_equal(records):
    """Each is an array, or a list of arrays that may differ in length."""
    first, *others = (np.hstack([[], *one]) if isinstance(one, list) else one for one in records)
    return all(np.array_equal(first, one, equal_nan=True) for one in others)


def find_split_models(case, run, reference):
    """Return where the ranks evaluate different models, or end an epoch with them."""
    script = case.script
    has_epochs = script.sampler != "none" and script.loop in (None, "skips_batches")
    has_epochs &= script.loader != "read_ahead" and script.average != "wrapper"
    # The first clamp is a large edit, so the weights that a rollback copies then are a rank's own.
    has_epochs &= not (script.weights == "clamped" and script.retry == "rollback")
    kinds = ["shown"] * (script.evaluation not in ("first_rank", "saved")) + ["epoch"] * has_epochs
    for kind in kinds:
        own, plain = ([rank[kind] for rank in one.ranks] for one in (run, reference))
        count = len(own[0]) - (kind == "shown" and script.average in ("module", "wrapper"))
        for index in range(count):
            is_shared = are_equal([one[index] for one in plain])
            if is_shared and not are_equal([one[index] for one in own]):
                return f"the ranks differ in {kind} {index}"
    return ""


def find_wrong_mean(case, run):
    """Return where MoTEF shows weights that are no mean of the ranks' at about that step."""
    script = case.script
    is_plain = not (script.resume or script.retry == "rollback" or script.evaluation == "swapped")
    if not (case.method.startswith("motef") and is_plain and script.weights != "clamped"):
        return ""
    for step, *shown in run.ranks[0]["shown"][: -1 - (script.average in ("module", "wrapper"))]:
        near = [np.array(rank["weights"][int(step) - 1 : int(step) + 2]) for rank in run.ranks]
        low, high = (np.mean([bound(one, 0) for one in near], 0) for bound in (np.min, np.max))
        excess = np.linalg.norm(np.clip(shown, low, high) - shown)
        spread = np.linalg.norm(near[0][0] - np.mean([one[0] for one in near], 0))
        if excess > 0.5 * spread + 1e-9:
            return f"step {step:g} shows weights that are {excess:.2g} from the ranks' mean"
    return ""


def compare_runs(case, run, reference):
    """Return the rule that a finished run breaks; "" if it breaks none."""
    for number, (own, plain) in enumerate(zip(run.ranks, reference.ranks, strict=True)):
        for kind in "end", "count":
            if not are_equal([own.get(kind, []), plain.get(kind, [])]):
                return f"rank {number} has other records of {kind} than under DDP"
        last = -1 - (case.script.average in ("module", "wrapper"))
        start, (_, *weights), (_, *theirs) = (
            plain["start"][0],
            own["shown"][last],
            plain["shown"][last],
        )
        is_still = np.all([one == start for one in plain["weights"]], 0)
        if not np.allclose(np.array(weights)[is_still], start[is_still], 0, 1e-9):
            return f"rank {number} has moved weights that DDP leaves as they are"
        loss, limit = own["evaluation"][last], plain["evaluation"][last] + LOSS_MARGIN
        if np.isfinite(theirs).all() and not loss < limit:
            return f"rank {number} ends at the loss {loss[0]:.2f}, above {limit[0]:.2f}"
    return find_split_models(case, run, reference) or find_wrong_mean(case, run)


def find_changed_training(case, run):
    """Return how a run differs from its repeat, which lacks the looks of rank 0 alone."""
    looks_alone = (
        case.script.evaluation in ("first_rank", "saved") and case.script.layer != "counter"
    )
    is_repeatable = case.method.startswith("motef") and not case.script.skip
    is_repeatable &= not (case.script.resume or case.script.retry == "rollback")
    is_emulated = case.is_launched and not case.has_real_links
    if not (is_emulated or (looks_alone and is_repeatable and case.script.layer is None)):
        return ""
    again = run_script(
        case._replace(habits=case.habits | {"evaluation": None}) if looks_alone else case
    )
    if not again.has_ended:
        return f"its repeat fails:\n{describe_errors(again.output)}"
    pairs = zip(run.ranks, again.ranks, strict=True)
    if all(are_equal([first["weights"], second["weights"]]) for first, second in pairs):
        return ""
    return "a look of rank 0 has changed the training" if looks_alone else "it does not repeat"


def check_case(case):
    """Run a case. A refusal's remedy is among the cases of ``generated_runs``."""
    if case.method not in METHODS or not (reference := run_script(case, is_plain=True)).has_ended:
        return Outcome(is_valid=False)
    run = run_script(case)
    if run.has_ended:
        return Outcome(compare_runs(case, run, reference) or find_changed_training(case, run))
    found = re.search(r"(?:because|algorithm:) (.*?)\. (?:Use \w+|Leave balance out)", run.output)
    if not found or "AssertionError" in run.output:
        return Outcome(f"it hangs, or fails without a refusal:\n{describe_errors(run.output)}")
    guide = GUIDE.read_text()
    if not any(part in found[1] and words in guide for part, words in REFUSALS.items()):
        return Outcome(f"the guide does not list this refusal: {found[1]}")
    return Outcome(refusal=found[1])


if __name__ == "__main__":
    generated_runs.main(draw_case, check_case)
